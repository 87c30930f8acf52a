import type { Store } from "./store.js";
/**
 * A store in the tab's `sessionStorage`, which survives a reload. `name` must be unique among the page's clients.
 *
 * Duplicating a tab copies its storage. The copy is discarded if the original is still open, so each tab has its own session.
 * That needs Web Locks: without them, as on a page without TLS, every page starts with an empty store.
 */
export declare function sessionStore(name: string): Store;
