import type { Store } from "./store.js";
export declare class Journal {
    #private;
    constructor(store: Store, onError: (error: Error) => void);
    /** Opens the store, and returns its decoded values. */
    open(): Promise<Stored>;
    /** Sets a JSON value, or deletes it if it is `undefined`. It is written soon, also without a `flush`. */
    set(key: string, value: unknown): void;
    /** Resolves when all changes so far are stored. A failed write is repeated, so this rejects only after `close`. */
    flush(): Promise<void>;
    close(): Promise<void>;
}
/** The values that a store held when it was opened. */
export declare class Stored {
    #private;
    constructor(values: Map<string, unknown>);
    get<T>(key: string): T | undefined;
    /** Returns the values whose keys start with `prefix`, by the rest of the key. */
    list<T>(prefix: string): [string, T][];
}
