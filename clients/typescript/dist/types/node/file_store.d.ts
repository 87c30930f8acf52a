import { type Store } from "../store.js";
/**
 * A store in a directory, which is created if it is missing. It survives `kill -9` and power failures: each write is synced to
 * the disk, and concurrent requests share a sync. One client at a time can use it. The directory must be on a local file system.
 */
export declare function fileStore(directory: string): Store;
