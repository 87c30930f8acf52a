/**
 * The requests that have no outcome yet. Each is stored, then sent, and after every resume sent again: in the same order, and
 * under the same id, so that the gateway executes it once.
 */
import { type Deferred } from "./async.js";
import type { Response, Upstream } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
/** The largest `maxOutstanding`. The gateway stops reading from a session that has many more. */
export declare const OUTSTANDING_MAX = 512;
/** The total size of the outstanding requests. It fits the quota of `sessionStorage`. */
export declare const OUTSTANDING_BYTES_MAX: number;
export declare const STATE_KEY = "state";
export interface SubmitOptions {
    /** The application's state, to be stored with the request. For a transaction with an input, it is stored with its success. */
    state?: unknown;
    /** Exempt from the limits. A worker must be able to settle while its publishes are held back by the queue that it drains. */
    isUrgent?: boolean;
    /** Goes before all other requests, because it restores a group of a lost session. */
    isRejoin?: boolean;
    /** How long the request is worth sending, if not for as long as the session. Such a request is not stored. */
    scope?: "socket" | "process";
    /** Called when the request gets its place. Changes to the journal are stored in the same write as the request. */
    onAdmit?(): void;
    /** Called with the successful response, before the next frame is handled. */
    onSuccess?(): void;
}
/** The part of a request that is stored. */
interface StoredRequest extends Pick<SubmitOptions, "state" | "isUrgent" | "isRejoin"> {
    frame: Upstream;
}
export interface Request extends StoredRequest, SubmitOptions {
    id: number;
    bytes: number;
    result: Deferred<Response>;
    phase: "waiting" | "storing" | "ready" | "sent" | "refused";
    /** The copies that were written to a socket and may have taken effect. */
    copies: number;
    /** The ticks since it was sent on this socket. */
    age: number;
}
export interface RequestsOwner {
    send(frame: Upstream, isRepeat: boolean): void;
    /** Returns the size of the frame on the wire, in bytes. */
    measure(frame: Upstream): number;
    /** Called with the final response. Changes to the journal are stored in the same write as the request's removal. */
    onOutcome(request: Request, response: Response): void;
}
export declare class Requests {
    #private;
    constructor(journal: Journal, owner: RequestsOwner, limits: {
        outstanding: number;
        messageBytes: number;
    });
    get count(): number;
    /** Takes over the stored requests, and returns them. If there is a session, each may have been sent. */
    restore(stored: Stored, hasSession: boolean): Request[];
    /** Checks a request and queues it. Throws if it is invalid. Its result rejects if the gateway refuses it. */
    submit(frame: Upstream, options?: SubmitOptions): Request;
    /** Throws if a request is invalid, and otherwise returns its size in bytes. */
    check(frame: Upstream): number;
    /** Returns true if a request of this size would not have to wait. */
    hasCapacity(bytes: number): boolean;
    capacity(): Promise<void>;
    /** Returns the outstanding requests that match. */
    filter(matches: (frame: Upstream) => boolean): Request[];
    /** Starts sending, because the session has a socket. */
    attach(): void;
    detach(): void;
    onAck(ackId: number, response: Response): void;
    /** Sends a request again after a delay, in order with the others that were refused. */
    retry(request: Request): void;
    /** Ends a request with the gateway's final response. */
    finish(request: Request, response: Response): void;
    /** Ends a request without a response, whether it is outstanding or waiting. */
    fail(request: Request, error: unknown): void;
    /** Ends the outstanding and the waiting requests that match, and returns the outstanding ones. */
    failAll(matches: (request: Request) => boolean, error: unknown): Request[];
    /**
     * Fails the requests that may have taken effect in the lost session, and returns them. The others, and joins and leaves, which
     * are safe to repeat, go to the next session. Streams end with their session.
     */
    onSessionLost(): Request[];
    /** See `ConnectionOwner.ageRequests`. An event waits for its handler, and so do the requests behind it. */
    age(): {
        any: number;
        prompt: number;
    };
    /** Rejects all requests. With `keep`, they stay in the store for the next client. */
    close(error: Error, keep: boolean): void;
}
/** Returns the id of the stream that a frame starts, continues or ends. */
export declare function streamIdOf(frame: Upstream): string | undefined;
export {};
