import type { Metadata } from "./frames.js";
import { type Message } from "./inbox.js";
import type * as Api from "./options.js";
import { type Payload } from "./payload.js";
import { type Presence } from "./presence.js";
import { type StreamWriter } from "./streams.js";
import { type SubscribeOptions, type Subscription } from "./subscriptions.js";
/**
 * A client whose session survives dropped sockets, restarts of the gateway and, with a store, restarts of the application.
 *
 * A request's promise settles with the gateway's final answer, however many reconnects that takes. It rejects with a
 * `RefusedError`, a `SessionLostError` or a `ClosedError`. Requests are sent in the order of the calls.
 */
export declare class OncewireClient {
    #private;
    /** Throws a `TypeError` if an option is invalid. */
    constructor(options: Api.ClientOptions);
    /** The session's id, also while it has no socket. */
    get connectionId(): string | undefined;
    /** The number of requests that are stored or sent, and have no outcome. */
    get outstanding(): number;
    /** Adds a listener, and returns the function that removes it. Add listeners before `start`, which may emit events. */
    on<Name extends keyof Api.ClientEvents>(name: Name, listener: (event: Api.ClientEvents[Name]) => void): () => void;
    /**
     * Resumes the stored session or opens a new one. It keeps trying while the gateway is unreachable. It rejects with a
     * `StoreError`, a `HandshakeError`, a `TypeError` if `getUrl` or `watermark` returns something invalid, or a `ClosedError` if the
     * client is stopped first. A client can be started once.
     */
    start(): Promise<Api.StartResult>;
    /**
     * Stops the client, and leaves the session and the outstanding requests in the store. The next client must resume the session
     * within the gateway's `session_retention_seconds`.
     */
    suspend(): Promise<void>;
    /** Stops the client and ends the session. Outstanding requests are rejected and forgotten, so wait for them first. */
    close(): Promise<void>;
    /** Joins a group. `rewind` asks for earlier messages: a count (`"20"`), a time (`"15m"`) or a position. A member gets none. */
    join(group: string, { rewind }?: {
        rewind?: string;
    }): Promise<Api.JoinResult>;
    leave(group: string): Promise<void>;
    /** Publishes to a group, and resolves when the hub has stored the message. At `maxOutstanding`, it first waits for a place. */
    publish(group: string, data: Payload, options?: Api.PublishOptions): Promise<Api.PublishResult>;
    /** Like `publish`, but rejects with an `OutstandingLimitError` instead of waiting for a place. */
    tryPublish(group: string, data: Payload, options?: Api.PublishOptions): Promise<Api.PublishResult>;
    /** Resolves when there is a place for a request. A producer that does not wait for each ack waits for this instead. */
    capacity(): Promise<void>;
    /**
     * The messages, each once and in order, until the client stops. Several iterations share them. A call of `next()` takes a
     * message even if nobody waits for it any more, unless `return()` has ended the iteration.
     */
    messages(): AsyncGenerator<Message, void>;
    /** Sends an event to the hub's event handler, and resolves when that has handled it. A reply arrives as a message. */
    sendEvent(event: string, data: Payload, options?: {
        metadata?: Metadata;
    } & Api.StateOption): Promise<Api.PublishResult>;
    /** Calls the hub's event handler, and returns its response. After the code `InternalServerError`, the same id may be tried again. */
    invoke(event: string, data: Payload, { id, metadata, signal, state }?: Api.InvokeOptions): Promise<Api.InvokeResult>;
    /** Publishes messages, settles jobs and acknowledges an input in one step: all of it or nothing. */
    transaction(build: (transaction: Api.Transaction) => unknown, { state }?: Api.StateOption): Promise<Api.PublishResult>;
    /** Starts a stream in a group, and resolves when the hub has stored the start. */
    openStream(group: string, options?: Api.StreamOptions): Promise<StreamWriter>;
    /**
     * Follows the members of a group with presence, without joining it. `onChange` is called with the first list and after each
     * change. `suffix` is that of the hub's presence rule.
     */
    watch(group: string, onChange?: (presence: Presence) => void, { suffix }?: {
        suffix?: string | undefined;
    }): Promise<Presence>;
    /** Becomes a worker of a durable subscription. Each job's lease is renewed until the job is settled. */
    subscribe(name: string, options?: SubscribeOptions): Subscription;
}
