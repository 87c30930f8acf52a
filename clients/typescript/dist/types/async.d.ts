/** Small helpers for promises. */
export interface Deferred<T> {
    promise: Promise<T>;
    resolve(value: T): void;
    reject(error: unknown): void;
}
export declare function ignore(): void;
/** Returns `promise`, whose rejection is no longer reported as unhandled. */
export declare function optional<T>(promise: Promise<T>): Promise<T>;
export declare function deferred<T = void>(): Deferred<T>;
export declare function sleep(milliseconds: number): Promise<void>;
/**
 * Starts a generator with a signal that `return()` aborts. A plain generator delays `return()` until it has answered a waiting
 * `next()`, and so would take one more item that nobody reads.
 */
export declare function cancellable<T>(generate: (signal: AbortSignal) => AsyncGenerator<T, void>): AsyncGenerator<T, void>;
/** The delay before the next attempt, in milliseconds. It is random, so that clients don't all return at once. */
export declare function backoff(failures: number): number;
/** A queue whose readers wait for items. Its owner limits its length. */
export declare class Queue<T> {
    #private;
    push(item: T): void;
    /** Returns an item that was taken to the front of the queue. */
    putBack(item: T): void;
    /** Resolves to `undefined` once the queue has ended and is empty, or `signal` is aborted. */
    take(signal: AbortSignal): Promise<T | undefined>;
    /** Removes and returns all items. */
    clear(): T[];
    end(): void;
}
/** Returns 128 random bits as text. `crypto.randomUUID` is missing on pages without TLS. */
export declare function randomId(): string;
