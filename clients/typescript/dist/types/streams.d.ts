import type { StreamFrame, Upstream } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import { type Payload } from "./payload.js";
import { type Requests } from "./requests.js";
/** One long message that is published in numbered parts. */
export interface StreamWriter {
    readonly id: string;
    readonly group: string;
    /** The number that the next part gets, from 1. After a restart, all earlier parts are in the hub or are being resent. */
    readonly nextPart: number;
    /** Resolves when the stream is complete. Rejects if it ends in any other way. */
    readonly closed: Promise<void>;
    /** Resolves when the hub has stored the part. Waiting is optional: if a part fails, so does `end`. */
    write(data: Payload, options?: {
        state?: unknown;
    }): Promise<void>;
    /** Restarts the idle timeout, if there is a socket. */
    keepAlive(): void;
    /** Ends the stream after its parts, and returns `closed`. */
    end(): Promise<void>;
    /** Ends the stream as incomplete. Members get the error `UserError` with these details. */
    abort(details?: {
        message?: string;
        userErrorCode?: string;
    }): Promise<void>;
}
export declare class Streams {
    #private;
    constructor(journal: Journal, requests: Requests, send: (frame: Upstream) => void);
    restore(stored: Stored): StreamWriter[];
    isOpen(id: string): boolean;
    open(frame: Upstream & {
        type: "sendToGroup";
    }, id: string, state: unknown): Promise<StreamWriter>;
    onFrame(frame: StreamFrame): void;
    /** Ends all streams. With `keep`, they stay in the store for the next client. */
    closeAll(error: Error, keep?: boolean): void;
}
