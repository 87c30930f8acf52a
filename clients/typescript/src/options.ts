/** The options, results and events of `OncewireClient`. */
import type { Gap } from "./groups/gaps.js";
import type { Backlog, Message } from "./groups/inbox.js";
import type { JoinResult } from "./groups/join.js";
import type { Transport } from "./link/race.js";
import type { UrlResult } from "./link/token_route.js";
import type {
  MessageOptions,
  StateOption,
} from "./requests/request_options.js";
import type { Store } from "./stores/store.js";
import type { StreamOptions } from "./streams/stream_pump.js";
import type { StreamWriter } from "./streams/streams.js";
import type { Downstream, Metadata, Upstream } from "./wire/frames.js";
import type { Payload } from "./wire/payload.js";
import type {
  AbandonOptions,
  DeadLetterOptions,
  Job,
  ReleaseOptions,
} from "./workers/lease.js";

export type {
  JoinResult,
  MessageOptions,
  StateOption,
  StreamOptions,
  Transport,
  UrlResult,
};

/** The options of {@link OncewireClient}. Only `getUrl` is required. */
export interface ClientOptions {
  /**
   * Returns a *client URL*, which is the gateway's address with a valid access
   * token. You can also return a `Response` whose body is that URL, as text or
   * as a JSON string.
   *
   * In a browser, return `fetch(route, { method: "POST" })`. Don't use GET,
   * because a cache may answer with the URL of a user who has signed out. If
   * your framework checks for CSRF, send its token in a header.
   *
   * The client calls `getUrl` in `start`, for each new session, and to refresh
   * the token. While attempts to resume the session keep failing, the client
   * also calls `getUrl` every 20 to 40 seconds.
   *
   * A refresh comes between two thirds and five sixths of the token's lifetime,
   * and after a revocation. When a tab becomes visible, wakes or comes back
   * online, the client switches to a new token if its permissions differ.
   *
   * If `getUrl` gives no URL, the client reacts as follows:
   *
   * - `null` or the status 403 stops the client with an `AccessDeniedError`.
   *   A 403 with an HTML page may come from a firewall, so such answers stop
   *   the client only after 60 seconds.
   * - After an exception, another error status or an HTML page, the client
   *   calls `getUrl` again. If its token has expired, and it has got only 401
   *   for 60 seconds, it also closes its socket until it gets a URL.
   * - An error with the code `ERR_INVALID_URL`, also as the `cause` of another
   *   error, makes `start` reject. So does SvelteKit's error for a relative URL
   *   on the server, and a `ws://` URL that an https page may not open.
   */
  getUrl(): UrlResult | Promise<UrlResult>;
  /**
   * Where the client saves its session and its unanswered requests. Pass
   * `sessionStore(name)` to survive a reload in a browser, or
   * `fileStore(directory)` to survive a restart in Node.js. The default is
   * `memoryStore()`.
   *
   * The client empties the store if `getUrl` returns a URL for another hub or
   * user.
   */
  store?: Store;
  /**
   * When the client acknowledges a message, so that the gateway does not
   * deliver the message again.
   *
   * - `"received"`: when `messages()` gives you the message.
   * - `"processed"`: when you call `message.processed()`. You must then use
   *   `join()` instead of `group()`. A `rewind` in a join or in the client URL
   *   causes a `TypeError`.
   *
   * The default is `"received"`, except with a `fileStore`. The client then
   * acknowledges a message when a loop over `messages()` asks for the next
   * message. After a crash, or if the loop ends first, the message comes again,
   * with {@link Message.redelivered | redelivered} set. So call
   * `message.processed()` before a `break`.
   */
  acknowledge?: "received" | "processed";
  /**
   * Returns the last `message.watermark` that you have committed to your own
   * database, if there is one. A watermark is a string that marks how far you
   * have processed. `start` calls this function once, and the client skips all
   * messages up to and including that one. This option needs
   * `acknowledge: "processed"`.
   *
   * If the watermark comes from a client with another store, this client ends
   * its stored session and forgets its groups. Each group then reports a gap
   * (messages may be missing) when you first read it, even in a later run.
   */
  watermark?(): string | null | undefined | Promise<string | null | undefined>;
  /**
   * How many requests may be waiting for the gateway's answer, from 1 to 512.
   * The default is 100. Together, these requests may have up to 2 MiB. Further
   * requests wait until there is room.
   */
  maxOutstanding?: number;
  /**
   * The encoding of messages on the WebSocket. The default is `"json"`, in
   * which binary data grows by a third. A resumed session keeps the encoding
   * with which it began.
   */
  protocol?: "json" | "protobuf";
  /**
   * How the client reaches the gateway. All features and guarantees are the same
   * on both transports.
   *
   * - `"auto"`, the default: a WebSocket, or HTTP long polling while a proxy or
   *   firewall blocks WebSockets. On HTTP, the client checks for WebSockets after
   *   10 seconds, and then less often, up to every 5 minutes. These times are
   *   proportional to `responseTimeoutMs`.
   * - `"websocket"` or `"http"`: only that transport.
   *
   * If the gateway is up, but no allowed transport reaches it, the client emits
   * one `error` and keeps trying. In Node.js, a pending `start` rejects instead.
   *
   * Long polling differs from a WebSocket in these ways:
   *
   * - A Content Security Policy must allow the gateway's `https:` address in
   *   `connect-src`. Otherwise the client can't fall back, or name the cause.
   * - Messages are not compressed.
   * - Your `connect` handler (webhook) gets cookies only from a page on the
   *   gateway's own host, in `public_urls` or in `allowed_origins`.
   * - A tab that the browser has frozen can't answer the gateway's pings. So its
   *   connection drops, and its session may expire.
   * - When the user leaves the page, a publish in `pagehide` may not be sent.
   * - In a browser, two clients of an origin can wait for a gateway's messages.
   *   Further clients ask twice a second, as do all on a page without https. If
   *   three origins of one site use a gateway, it needs a proxy with HTTP/2.
   *
   * A browser can't tell a slow handshake from a blocked one. So if your `connect`
   * handler takes longer than 6 seconds, `"auto"` may call it a second time.
   */
  transport?: Transport | "auto";
  /**
   * How quickly the client detects a dead connection, in milliseconds. The
   * default is 5,000.
   *
   * The client sends a ping if a response takes longer than this timeout, or
   * after a silence of 3 timeouts. If the ping gets no answer within one more
   * timeout, the client replaces the WebSocket. The client also reconnects if
   * its requests get no acknowledgements for 6 timeouts. It waits longer while a
   * large message may be on its way.
   *
   * When a tab becomes visible or comes back online, the client checks its
   * connection at once.
   */
  responseTimeoutMs?: number;
}

/** The options of {@link OncewireClient.publish} and `tryPublish`. */
export interface PublishOptions extends MessageOptions, StateOption {
  /**
   * A message id (idempotency key). The hub publishes each id of this producer
   * or user once, whichever session sends it. The hub remembers an id for
   * `message_id_window_seconds`, which is 300 by default.
   */
  id?: string;
  /**
   * Set this to `true` if only the group's newest value matters, as with a
   * location on a map. For each group, the client then sends one such value at
   * a time, and keeps at most one more waiting. A newer value replaces the
   * waiting one. If a value is replaced or expires, its call resolves with
   * `dropped: true`. The gateway replaces this session's earlier value too,
   * for each member that has not acknowledged it.
   *
   * A later publish or transaction to the group waits for these values, so that
   * it arrives last. But a worker completes its job without waiting for values
   * that a full job queue refuses, because that is what makes room.
   *
   * If a session is lost, and the gateway has no record of what that session
   * executed, the client sends the newest value again. That value may then
   * arrive twice.
   *
   * Combining `latest` with `id` or `state` causes a `TypeError`.
   */
  latest?: boolean;
}

/** The options of {@link OncewireClient.close} and `suspend`. */
export interface CloseOptions {
  /**
   * How many seconds running jobs may continue before the client aborts their
   * signals. A second call can shorten this time. The default is the
   * `graceSeconds` of `work`, or else 25. In a browser, the default is not to
   * wait.
   */
  graceSeconds?: number;
}

/** The options of {@link OncewireClient.invoke}. */
export interface InvokeOptions extends StateOption {
  /**
   * Identifies the call. Within one session, the event handler runs once for
   * each id, and a repeated call gets the stored response. The default is a
   * random id.
   */
  id?: string;
  /** Strings that are sent to the event handler with the call. */
  metadata?: Metadata;
  /** Cancels the call when aborted. The event handler may already have run. */
  signal?: AbortSignal;
}

/** The result of a successful publish, transaction or event. */
export interface PublishResult {
  /**
   * True if the hub already had the request, because an acknowledgement was
   * lost or the message id was used before. A duplicate is a success.
   */
  duplicate: boolean;
  /**
   * The request's position in the hub's log. It is set only if the group's
   * history keeps the message. It is absent if a lost session had executed the
   * request.
   */
  position?: string;
  /**
   * True if the client has given up a publish with the option `latest`. A value
   * that was already sent may still have arrived, if its session was lost and
   * the gateway has no record of what that session executed.
   */
  dropped?: boolean;
}

/** The event handler's response to {@link OncewireClient.invoke}. */
export interface InvokeResult<Json = any> {
  /** The body of the response. It is absent if the response had no body. */
  data?: Payload<Json>;
  /** The metadata of the response. */
  metadata: Metadata;
  /** True if this is the stored response to an earlier attempt. */
  duplicate: boolean;
}

/**
 * Collects the parts of an {@link OncewireClient.transaction}. A transaction
 * can publish up to 100 messages, settle up to 100 jobs, and acknowledge one
 * received message.
 *
 * @example
 * ```ts
 * await client.work("orders", async (job) => {
 *   await client.transaction((transaction) => {
 *     transaction.publish("invoices", job.data);
 *     transaction.complete(job);
 *   });
 * });
 * ```
 */
export interface Transaction {
  /**
   * Adds a message to publish. If the hub has already published the message's
   * `id`, that message is left out, and the rest of the transaction takes
   * effect.
   */
  publish(
    group: string,
    data: Payload,
    options?: Omit<PublishOptions, "state" | "latest">,
  ): void;
  /**
   * Acknowledges a received message as part of the transaction. The client
   * sends the transaction once all earlier messages are processed.
   *
   * If the transaction fails, the transactions of later messages wait until you
   * try it again or call `message.processed()`.
   *
   * @throws `TypeError` if you call this twice in one transaction.
   */
  processed(message: Message): void;
  /** Marks a job as done, like {@link Job.complete}. */
  complete(job: Job): void;
  /** Reports a failed attempt at a job, like {@link Job.abandon}. */
  abandon(job: Job, options?: AbandonOptions): void;
  /** Gives a job back without using an attempt, like {@link Job.release}. */
  release(job: Job, options?: ReleaseOptions): void;
  /** Sets a job aside without retries, like {@link Job.deadLetter}. */
  deadLetter(job: Job, options?: DeadLetterOptions): void;
}

/**
 * Describes an unanswered request, after a restart or a lost session. The code
 * that made the request may no longer be waiting for it.
 */
export interface RequestSummary {
  /** The kind of request. `settle` reports the outcome of a job. */
  type:
    | "publish"
    | "transaction"
    | "event"
    | "invoke"
    | "join"
    | "leave"
    | "settle"
    | "stream";
  /** The group, if the request has one. */
  group?: string;
  /** The event's name, for the types `event` and `invoke`. */
  event?: string;
  /** The request's data, if it has any. */
  data?: Payload;
  /** The request's metadata, if it has any. */
  metadata?: Metadata;
  /**
   * The id of the message, the invocation, the stream or the job's delivery.
   */
  id?: string;
  /** The messages that a transaction publishes. */
  messages?: RequestSummary[];
}

/**
 * The result of {@link OncewireClient.start}: what the previous client with the
 * same store has left behind.
 */
export interface StartResult {
  /**
   * True if the client has resumed the stored session. Otherwise, the session
   * is new, and is only in the groups that its token lists. With
   * `acknowledge: "processed"`, a new session also catches up on the groups
   * that you had joined with `join`. Any other client reports a gap for each
   * group that the previous client was reading with `messages()`.
   */
  resumed: boolean;
  /**
   * The last value that you passed as the option `state`, even in an earlier
   * session. It is `undefined` if the store has none.
   */
  state: any;
  /**
   * The requests that the previous client left unanswered. This client finishes
   * those requests, so don't repeat them.
   */
  pending: (RequestSummary & {
    /** Resolves or rejects with the request's final outcome. */
    result: Promise<PublishResult & InvokeResult>;
  })[];
  /**
   * Writers for the streams that the previous client left open in this session.
   */
  streams: StreamWriter[];
}

/** The details of the event {@link ClientEvents.sessionLost | sessionLost}. */
export interface SessionLost {
  /** The id of the lost session. */
  connectionId: string;
  /** Why the session ended, as a text for people to read. */
  reason: string;
  /**
   * The requests that reject with {@link SessionLostError}, in order. The
   * client had sent them, but can't tell their outcome from the gateway's
   * record of the lost session (its tombstone). The client does not resend
   * them. Publishes with the option `latest` are not listed.
   */
  unknown: RequestSummary[];
  /**
   * The groups that the session had joined, and those that its token or your
   * `connect` handler (webhook) lists. The client catches up on these groups in
   * the new session. If the session was already lost when you called `start`,
   * the client catches up only with `acknowledge: "processed"`.
   */
  groups: string[];
  /**
   * The number of unread messages that the client has dropped, because they had
   * reached the limit of 30,000 messages or 32 MiB.
   */
  dropped: number;
}

/**
 * One frame of the protocol, as the event `frame` reports it for debugging. The
 * frame has the shape of the JSON subprotocol, even if the client uses
 * protobuf.
 */
export type FrameEvent =
  | {
      /** The client has sent the frame. */
      direction: "sent";
      /** The content of the frame. */
      frame: Upstream;
      /** True if the client has sent this frame before. */
      repeat: boolean;
    }
  | {
      /** The client has received the frame. */
      direction: "received";
      /** The content of the frame. */
      frame: Downstream;
      /** True if the client has received this frame before. */
      repeat: boolean;
    };

/**
 * The state of a client's connection.
 *
 * - `idle`: you have not called `start` yet.
 * - `connecting`: the client is trying to connect for the first time.
 * - `connected`: the client has an open WebSocket, or is long polling. The status
 *   stays `connected` for up to 2 seconds while a token refresh or a return to
 *   WebSockets replaces the connection.
 * - `reconnecting`: the connection has dropped, and the client is trying to
 *   connect again.
 * - `closed`: the client has stopped, after `close`, `suspend`, a failed
 *   `start` or an {@link AccessDeniedError}.
 */
export type Status =
  "idle" | "connecting" | "connected" | "reconnecting" | "closed";

/**
 * The events that you can listen for with {@link OncewireClient.on}. Each
 * property is an event's name, and its type is what the listener gets.
 */
export interface ClientEvents {
  /** The client's `status` has changed. */
  status: Status;
  /**
   * The client has connected or reconnected. If the session is new, and its
   * client URL asked for a rewind (earlier messages), the event also has the
   * properties of {@link JoinResult}.
   */
  connected: JoinResult & {
    /** The id of the session. */
    connectionId: string;
    /** The session's user id. It is absent for an anonymous client. */
    userId?: string;
    /**
     * True if the client has resumed a session, and false for a new session.
     */
    resumed: boolean;
  };
  /**
   * A WebSocket has closed, or an attempt to open one has failed. The client
   * reconnects by itself.
   *
   * Without a listener, the client logs the first failure during `start` to the
   * console. It also logs a 404 that does not come from the gateway.
   */
  disconnected: {
    /** The WebSocket close code, such as 1006. */
    code: number;
    /** An explanation for people to read. It may be empty. */
    reason: string;
  };
  /**
   * The session can't be resumed, and its undelivered messages are gone. The
   * client opens a new session, and catches up on the event's `groups` from
   * their history. The event {@link ClientEvents.gap | gap} reports whatever
   * is missing after that.
   */
  sessionLost: SessionLost;
  /**
   * Messages may be missing, so reload their data from your server. The event
   * comes before any later message, so you miss nothing if you reload now. If
   * your loop has yet to finish earlier messages of the group, the event comes
   * again after them.
   *
   * - With a `group`, the event concerns that group.
   * - With an `error` too, the client is no longer in the group. If the group
   *   comes back, you get another event without an `error`.
   * - Without a `group`, the event concerns direct messages, which your server
   *   sends to the user, to the connection or to all clients. Each lost session
   *   causes one such event.
   *
   * For messages that you read with `messages()`, the client holds this event
   * back until you first call `messages()`, unless the client has
   * `acknowledge: "processed"`. After a restart, the client may report the same
   * gap again. Without a listener, the client logs a warning.
   *
   * A gap of `messages()` stays in the client's store until the promises that
   * your listeners return have resolved. New messages don't wait for them.
   */
  gap: Gap;
  /**
   * The gateway has accepted the client's token for the resumed session, after
   * a token refresh or a reconnect. The permissions may have changed. A refresh
   * that takes up to 2 seconds causes no `disconnected` or `connected` event.
   */
  renewed: {
    /** All groups that the session is in now. */
    groups: string[];
  };
  /**
   * Your code is falling behind. The unprocessed messages have reached 15,000
   * messages or 16 MiB, which is half of the gateway's default limit for a
   * session.
   */
  backlog: Backlog;
  /**
   * Something has failed outside of your calls. The client keeps running,
   * except after an {@link AccessDeniedError}. These are the causes:
   *
   * - The client's store, `getUrl`, a token refresh, a listener or a job's
   *   handler has failed.
   * - A job has lost its lease because of a blocked event loop or a slow
   *   network.
   * - A job's handler is still running after its lease has ended.
   * - A URL of more than 8 KiB keeps failing to connect.
   * - The gateway is up, but no allowed
   *   {@link ClientOptions.transport | transport} reaches it.
   * - The client takes no more messages for now, because 60,000 messages or
   *   64 MiB are unprocessed.
   *
   * While the client takes no messages, its handles and workers get nothing
   * either, but its requests still work. It continues when half of the messages
   * are processed. Only `latest` values, or an outbox with raised limits, can
   * fill the client that far.
   *
   * Without a listener, the client logs the error to the console. An error that
   * repeats is logged only once, until the client next connects or refreshes
   * its token.
   */
  error: Error;
  /**
   * The client has sent or received a frame of the protocol. Use this event to
   * debug or visualize the traffic. Tokens are left out.
   */
  frame: FrameEvent;
}
