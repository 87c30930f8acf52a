/** The gateway refused a request, or would have refused it. */
export declare class RefusedError extends Error {
    /** The gateway's name for the error, such as `Forbidden`, `BadRequest`, `PayloadMismatch`, `Compacted` or `Stale`. */
    readonly code: string;
    /** With `Compacted`, the position right before the oldest message that is kept. */
    readonly position?: string | undefined;
    readonly name = "RefusedError";
    constructor(
    /** The gateway's name for the error, such as `Forbidden`, `BadRequest`, `PayloadMismatch`, `Compacted` or `Stale`. */
    code: string, message: string, 
    /** With `Compacted`, the position right before the oldest message that is kept. */
    position?: string | undefined);
}
/** The session ended after the request was sent and before its outcome arrived. It may or may not have taken effect. */
export declare class SessionLostError extends Error {
    readonly name = "SessionLostError";
    constructor();
}
/** `tryPublish` would have had to wait. Nothing was stored or sent. */
export declare class OutstandingLimitError extends Error {
    readonly name = "OutstandingLimitError";
    constructor();
}
/** The client is not running, or the stream has been ended. A request that was already sent may still take effect. */
export declare class ClosedError extends Error {
    readonly name = "ClosedError";
}
/** The gateway refused the URL that `getUrl` returned. Browsers hide the status, so this occurs only in Node.js. */
export declare class HandshakeError extends Error {
    readonly status: number;
    readonly name = "HandshakeError";
    constructor(status: number, reason: string);
}
/** The store can't be read or written. `cause` has the underlying error, if there is one. */
export declare class StoreError extends Error {
    readonly name: string;
}
/** Another client is using the store. */
export declare class StoreLockedError extends StoreError {
    readonly name = "StoreLockedError";
}
