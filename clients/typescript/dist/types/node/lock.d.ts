type Unlock = () => Promise<void>;
/** Rejects with a `StoreLockedError` if the directory is locked. */
export declare function lockDirectory(directory: string): Promise<Unlock>;
export {};
