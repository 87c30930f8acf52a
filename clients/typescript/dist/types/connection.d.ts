import { type Codec, type Downstream, type Upstream } from "./frames.js";
export declare const CODECS: {
    json: Codec;
    protobuf: Codec;
};
/** Ends the session. */
export declare const CLOSE_NORMAL = 1000;
/** Leaves the session waiting for a resume. After a close frame without a code, it would wait only briefly. */
export declare const CLOSE_TO_RESUME = 4000;
/** The gateway's code for a session that has ended. */
export declare const CLOSE_SESSION_ENDED = 1008;
/** Where to connect. */
export interface Target {
    url: Promise<string>;
    codec: Codec;
    isResume: boolean;
}
export interface SocketEnd {
    code: number;
    reason: string;
    status?: number;
}
export interface ConnectionOwner {
    /** `failures` counts the attempts since the last socket that worked. */
    target(failures: number): Target;
    /** Called before the first frame of a resumed session, which proves that the session still exists. */
    onResumed(): void;
    onFrame(frame: Downstream, bytes: number): void;
    onSent(frame: Upstream, isRepeat: boolean): void;
    /** Called when a socket or an attempt to open one has ended. */
    onEnd(end: SocketEnd): void;
    onError(error: Error): void;
    /** Adds a tick to the age of the requests on this socket. Returns the oldest age, and that of an ack which should be prompt. */
    ageRequests(): {
        any: number;
        prompt: number;
    };
}
export declare class Connection {
    #private;
    constructor(owner: ConnectionOwner, responseTimeoutMs: number);
    start(): void;
    /** Closes the socket with `code`, and waits for the gateway's reply for at most the response timeout. */
    stop(code: number): Promise<void>;
    /** Does nothing without an open socket. */
    send(frame: Upstream, isRepeat?: boolean): void;
}
