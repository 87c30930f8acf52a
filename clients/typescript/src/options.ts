/** The options, results and events of `OncewireClient`. */
import type { Gap } from "./groups/gaps.js";
import type { Backlog, Message } from "./groups/inbox.js";
import type { JoinResult } from "./groups/join.js";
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
  UrlResult,
};

export interface ClientOptions {
  /**
   * Returns a client URL with a valid access token, or a response whose body is
   * that URL, as text or as a JSON string. It is called by `start`, for a new
   * session, for each renewal of the token, and every 20 to 40 s while
   * resuming keeps failing.
   *
   * `null` or the status 403 stops the client with an `AccessDeniedError`. After
   * an exception, another error status or an HTML page, it is called again. A
   * 403 with HTML may be a firewall's, and stops the client only after 60 s.
   * An error with the code `ERR_INVALID_URL`, also as a `cause`, rejects `start`.
   * So does SvelteKit's error for a relative URL on the server.
   *
   * In a page, return `fetch(route, { method: "POST" })`. The response to a GET
   * may come from a cache, and be that of a user who has signed out.
   */
  getUrl(): UrlResult | Promise<UrlResult>;
  /**
   * Where the session is kept. Its content is dropped if `getUrl` names another
   * hub or user. Default: `memoryStore()`.
   */
  store?: Store;
  /**
   * When a message is acknowledged: when `messages()` gives it out (`received`,
   * the default), or when the application calls `message.processed()`. With
   * `processed`, a `rewind` in a join or in the URL is a `TypeError`.
   */
  acknowledge?: "received" | "processed";
  /**
   * Returns the last `message.watermark` that the application has committed to
   * its own database, if any. `start` calls it once, and the messages up to
   * that one are not given out again. This option needs
   * `acknowledge: "processed"`.
   *
   * If the watermark comes from another store, the client ends its stored session
   * and forgets its groups. Each group then reports a gap when it is first read,
   * even in a later run.
   */
  watermark?(): string | null | undefined | Promise<string | null | undefined>;
  /**
   * How many requests may be without an outcome, from 1 to 512. Together they
   * may have 2 MiB. Default: 100.
   */
  maxOutstanding?: number;
  /**
   * The encoding on the wire. A resumed session keeps the one with which it
   * began. Default: `json`.
   */
  protocol?: "json" | "protobuf";
  /**
   * How late a response may be before the client pings, and how long it then
   * waits before it replaces the socket, in milliseconds. It also pings after 3
   * times this much silence, and redials if acks stop for 6 times as long.
   * It waits longer while a large message may be under way. Default: 5000.
   */
  responseTimeoutMs?: number;
}

export interface PublishOptions extends MessageOptions, StateOption {
  /**
   * A message id. The hub publishes each id of this producer or user once,
   * whichever session sends it.
   */
  id?: string;
  /**
   * If true, only the group's newest value matters. One such publish is in
   * flight, and one waits, until a newer one replaces it. If a lost session has
   * left no tombstone, the newest is sent again, so it may arrive twice. The call
   * resolves with `dropped` if it is replaced or expires. With `id` or `state`,
   * it is a `TypeError`.
   */
  latest?: boolean;
}

export interface CloseOptions {
  /**
   * How long running jobs may go on before their signals are aborted. Another
   * call can shorten it. Default: that of `work`, or else 25. A page has none.
   */
  graceSeconds?: number;
}

export interface InvokeOptions extends StateOption {
  /**
   * Within a session, the handler runs once for an id, and a repeat gets the
   * stored response. Default: a random id.
   */
  id?: string;
  metadata?: Metadata;
  /** Cancels the invocation. The handler may have run. */
  signal?: AbortSignal;
}

export interface PublishResult {
  /**
   * True if the hub already had the request: an ack was lost, or the message id
   * is known. It is a success.
   */
  duplicate: boolean;
  /** The request's place in the hub's log, if history keeps its message. */
  position?: string;
  /**
   * True if the client has given up a publish with `latest`. One that was in
   * flight may have arrived all the same, if its session left no tombstone.
   */
  dropped?: boolean;
}

export interface InvokeResult<Json = any> {
  /** Absent if the handler's response had no body. */
  data?: Payload<Json>;
  metadata: Metadata;
  /** True if this is the stored response to an earlier attempt. */
  duplicate: boolean;
}

/**
 * Collects the parts of a transaction: up to 100 messages, 100 jobs and one
 * input.
 */
export interface Transaction {
  /** A message with a known `id` is left out, and the rest takes effect. */
  publish(
    group: string,
    data: Payload,
    options?: Omit<PublishOptions, "state" | "latest">,
  ): void;
  /**
   * Acknowledges the message with the transaction, which is sent once all
   * earlier messages are processed. If it fails, the transactions of later
   * messages wait until you have tried it again or called
   * `message.processed()`.
   */
  processed(message: Message): void;
  complete(job: Job): void;
  abandon(job: Job, options?: AbandonOptions): void;
  release(job: Job, options?: ReleaseOptions): void;
  deadLetter(job: Job, options?: DeadLetterOptions): void;
}

/** Describes a request whose caller may no longer be there. */
export interface RequestSummary {
  type:
    | "publish"
    | "transaction"
    | "event"
    | "invoke"
    | "join"
    | "leave"
    | "settle"
    | "stream";
  group?: string;
  event?: string;
  data?: Payload;
  metadata?: Metadata;
  /** The id of the message, invocation, stream or delivery. */
  id?: string;
  /** The publishes of a transaction. */
  messages?: RequestSummary[];
}

export interface StartResult {
  /**
   * True if the stored session continues. Otherwise the session is new, and
   * only in the groups of its token. With `acknowledge: "processed"`, it also
   * continues those that `join` had joined.
   */
  resumed: boolean;
  /** The last `state` that was stored. It outlives sessions. */
  state: any;
  /**
   * The requests that the previous client left without an outcome. This client
   * finishes them, so don't repeat them.
   */
  pending: (RequestSummary & {
    result: Promise<PublishResult & InvokeResult>;
  })[];
  /** The streams that the previous client left open in this session. */
  streams: StreamWriter[];
}

export interface SessionLost {
  connectionId: string;
  /** The gateway's explanation, for people. */
  reason: string;
  /**
   * The requests that reject with `SessionLostError`, in order: they were sent,
   * and the session's tombstone does not decide them. They are not resent.
   * Publishes with `latest` are left out.
   */
  unknown: RequestSummary[];
  /**
   * The groups that the session had joined, and those that its token or the
   * `connect` handler names. The client continues them. If `start` found the
   * session lost, it does so only with `acknowledge: "processed"`.
   */
  groups: string[];
  /**
   * The number of unread messages that were dropped, because there were as many
   * as an outbox holds.
   */
  dropped: number;
}

/**
 * A frame on the wire, in the shape of the JSON subprotocol. `repeat` is true
 * if it was sent or received before.
 */
export type FrameEvent =
  | { direction: "sent"; frame: Upstream; repeat: boolean }
  | { direction: "received"; frame: Downstream; repeat: boolean };

/**
 * `connecting` lasts until the first session has a socket. A client stays
 * `connected` while a renewal swaps its socket, for up to 2 s. It is `closed`
 * after `close`, `suspend`, a failed `start` or an `AccessDeniedError`.
 */
export type Status =
  "idle" | "connecting" | "connected" | "reconnecting" | "closed";

export interface ClientEvents {
  /** The client's `status` has changed. */
  status: Status;
  /**
   * The session has a socket. For a new one whose URL asked for a rewind, the
   * properties of `JoinResult` are set.
   */
  connected: JoinResult & {
    connectionId: string;
    userId?: string;
    resumed: boolean;
  };
  /**
   * A socket, or an attempt to open one, has ended. The client dials again.
   * Without a listener, the first failure of `start` goes to the console, as
   * does a 404 that is not the gateway's.
   */
  disconnected: { code: number; reason: string };
  /**
   * The session can't be resumed, and its undelivered messages are gone. The
   * client opens a new one, and continues its `groups`. Nothing continues sends
   * to the user or the connection, or a group that your server has added the
   * session to. Only `messages()` reads those. Once you have called it, a loss
   * without a listener is logged as a warning.
   */
  sessionLost: SessionLost;
  /**
   * Messages of a group may be missing. With `error`, the client is now out of
   * the group. Otherwise the session is in it, and the group's next message has
   * yet to come, so you miss nothing if you reload your data now.
   *
   * The gaps of `messages()` wait until it is called, unless the client has
   * `acknowledge: "processed"`. After a restart, a gap may be repeated. Without
   * a listener, a warning goes to the console.
   *
   * With `acknowledge: "processed"`, the gap stays in the store until the promises
   * of its listeners have resolved. Messages don't wait for those promises.
   */
  gap: Gap;
  /**
   * The gateway has accepted the token of a resume, which may be a new one. The
   * session is in `groups`. A swap of up to 2 s has no `disconnected` and
   * `connected`.
   */
  renewed: { groups: string[] };
  /**
   * The unprocessed messages have reached half of the gateway's default limit:
   * 15,000 messages or 16 MiB.
   */
  backlog: Backlog;
  /**
   * The store, `getUrl`, a renewal, a listener or a job's handler has failed, a
   * blocked event loop or a slow link has cost a lease, or a handler has
   * outlived its lease. The client carries on, except after an
   * `AccessDeniedError`. Without a listener, it goes to the console. An error
   * that repeats is logged once, until the client next connects or renews.
   */
  error: Error;
  /** For debugging and visualisation. Tokens are left out. */
  frame: FrameEvent;
}
