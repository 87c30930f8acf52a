/** New values by key. `undefined` deletes the key. */
export type Changes = ReadonlyMap<string, string | undefined>;
/**
 * Keeps a client's session, its open requests and its progress, as texts under keys. It holds the session's reconnection
 * token, which is a secret. The client waits for each call before it makes the next.
 */
export interface Store {
    /** Takes exclusive ownership and returns all entries. Rejects with a `StoreLockedError` if there is another owner. */
    open(): Promise<ReadonlyMap<string, string>>;
    /**
     * Makes all of the changes or none, and resolves when they are durable. After a failure the client calls it again, with
     * changes to at least the same keys.
     */
    write(changes: Changes): Promise<void>;
    /** Gives up the ownership. */
    close(): Promise<void>;
}
export declare function applyChanges(entries: Map<string, string>, changes: Iterable<readonly [string, string | null | undefined]>): void;
/** A store that ends with its process or page. The session still survives dropped sockets and restarts of the gateway. */
export declare function memoryStore(): Store;
