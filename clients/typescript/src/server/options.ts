/** The options and results of `Hub`. */
import type { Metadata } from "../wire/frames.js";
import type { Payload } from "../wire/payload.js";

/** The options of {@link Hub}. */
export interface HubOptions {
  /**
   * The gateway's address and access key, as `Endpoint=…;AccessKey=…;`. The
   * default is the environment variable `ONCEWIRE_CONNECT`, which the `Hub`
   * reads at its first call.
   */
  connectionString?: string;
  /**
   * For how many seconds a failing call is retried. The default is 10. To retry
   * without a limit, pass `Infinity`.
   *
   * With the default, the first attempt has 5 seconds, and the next has 10. A
   * large request gets up to 10 more for its upload. The `Hub` logs a warning
   * when it retries, at most once in 30 seconds.
   */
  retrySeconds?: number;
}

/** The option that every request of {@link Hub} accepts. */
export interface CallOptions {
  /**
   * When this signal is aborted, the call rejects with the signal's reason. The
   * call may already have taken effect.
   */
  signal?: AbortSignal;
}

/** The options of {@link Hub.purge}. */
export interface PurgeOptions extends CallOptions {
  /**
   * With the state `waiting`, deletes only the jobs of this group. Held jobs,
   * which wait behind an earlier job in an ordered queue, are deleted at once.
   * The others are deleted as the queue reaches them. Passing `undefined` is an
   * error.
   */
  group?: string;
  /**
   * With the state `dead`, deletes only the dead letters that have these keys.
   * Passing `undefined` is an error.
   */
  keys?: readonly string[];
}

/**
 * The options of {@link Hub.clientUrl}: who the client is, and what it may do.
 */
export interface ClientUrlOptions {
  /**
   * The user id, such as the id in your database. For an anonymous client,
   * leave this option out. Passing `undefined`, `null` or `""` is an error.
   */
  user?: string;
  /**
   * The client's permissions, such as `webpubsub.joinLeaveGroup.lobby` and
   * `webpubsub.sendToGroup.lobby`. By default, the client has none, so it can't
   * join groups by itself or publish.
   */
  roles?: readonly string[];
  /** The groups that the client is in as soon as it connects. */
  groups?: readonly string[];
  /** For how many minutes the URL is valid. The default is 60. */
  minutes?: number;
  /**
   * The gateway's public `http` or `https` address, if clients use another
   * address than your server does. The default is the connection string's
   * `Endpoint`.
   */
  endpoint?: string;
  /**
   * When the token's lifetime begins. The default is now.
   *
   * Take this time before you read the user's permissions from your database.
   * `revokeTokens` then also covers a URL that your server was creating while
   * the permissions changed.
   */
  issuedAt?: Date;
}

/** The options of {@link Hub.revokeTokens}. */
export interface RevokeOptions extends CallOptions {
  /**
   * Revokes the tokens that were issued before this time, which may be at most
   * 300 seconds ahead of the gateway's clock. The default covers every token
   * that was signed before the call, and none that is signed after it, by this
   * machine's clock.
   */
  issuedBefore?: Date;
}

/** The options of each message that {@link Hub} sends. */
export interface MessageOptions {
  /**
   * A message id (idempotency key), in ASCII. The hub publishes each id once
   * within the gateway's `message_id_window_seconds`, which is 300 by default.
   */
  id?: string;
  /** Strings that receivers get with the message, as `message.metadata`. */
  metadata?: Metadata;
  /**
   * The message's time to live (TTL): how many seconds it may wait for a
   * receiver, up to 300. By default, there is no limit.
   */
  ttlSeconds?: number;
}

/** The options of {@link Hub.sendToUser} and {@link Hub.sendToConnection}. */
export interface SendOptions extends MessageOptions, CallOptions {}

/** The options of a call that can leave some sessions out. */
export interface ExcludeOptions extends CallOptions {
  /**
   * The connection ids of the sessions to leave out. These are not user ids.
   * Passing `undefined` is an error, so pass `[]` to leave nobody out.
   */
  excluded?: readonly string[];
}

/** The options of {@link Hub.sendToAll}, which {@link Hub.publish} has too. */
export interface PublishOptions extends SendOptions, ExcludeOptions {}

/** The options of {@link Hub.publish}. */
export interface GroupPublishOptions extends PublishOptions {
  /**
   * Set this to `true` if only the group's newest value matters, as on a
   * dashboard. The gateway then drops your server's earlier value for each
   * member that has not acknowledged it.
   *
   * For each group, a `Hub` sends one such value at a time, and keeps at most
   * one more waiting. A newer value replaces the waiting one, whose call
   * resolves with `dropped: true`. A later `publish` without `latest` to the
   * same group waits for both values, and a later value waits for that call.
   *
   * An older value never overtakes a newer one, even after a failed or aborted
   * call, which the `Hub` remembers for up to 10,000 groups. So a process that
   * keeps running need not await each call. On a serverless host, await it, or
   * pass it to `waitUntil`.
   *
   * In Cloudflare Workers, no call waits for another. There, await each call to
   * keep the order.
   *
   * Combining `latest` with `id` or `{ protobuf }` causes a `TypeError`.
   */
  latest?: boolean;
}

/** The result of publishing or sending a message with {@link Hub}. */
export interface SendResult {
  /**
   * True if the hub had already published a message with this `id`. A duplicate
   * is a success.
   */
  duplicate: boolean;
  /**
   * True if a value with the option `latest` was never sent, because a newer
   * one replaced it while it waited.
   */
  dropped?: boolean;
}

/**
 * One message of {@link Hub.transaction} or {@link Hub.publishMany}. It needs
 * exactly one of `group`, `user`, `connection` and `all`.
 */
export interface Message extends MessageOptions {
  /** The group to which the message is published. */
  group?: string;
  /** The id of the user whose current sessions get the message. */
  user?: string;
  /** The connection id of the one session that gets the message. */
  connection?: string;
  /** Sends the message to all sessions that the hub has now. */
  all?: true;
  /** The content: `{ text }`, `{ json }`, `{ binary }` or `{ protobuf }`. */
  data: Payload;
}

/**
 * The options of {@link Hub.transaction}, with which you can safely repeat a
 * transaction after your server restarts.
 *
 * Save a `requestId` and the time `firstSent` before the first call, and pass
 * both in each call. Once the gateway may have forgotten the request id, the
 * call rejects with an {@link OutcomeUnknownError}, and publishes nothing.
 */
export interface TransactionOptions extends CallOptions {
  /** A unique id for the transaction, of 1 to 256 visible ASCII characters. */
  requestId?: string;
  /** When you first sent the transaction. `requestId` needs this option. */
  firstSent?: Date;
}

/** The options of {@link Hub.history}. */
export interface HistoryOptions extends CallOptions {
  /**
   * How many messages to return. The default is 50. You can get more, because
   * the gateway avoids cutting a transaction or a stream in two.
   */
  last?: number;
  /**
   * Returns the messages before this position, such as a message's `position`
   * or the `before` of an earlier result. By default, you get the newest
   * messages.
   */
  before?: string | null;
}

/** The options of {@link Hub.stream}. */
export interface StreamOptions extends CallOptions {
  /**
   * The id of the stream, which `cancelStream` takes. The default is a random
   * id.
   */
  id?: string;
  /** Strings that the group's members get with the stream. */
  metadata?: Metadata;
  /**
   * If your process dies, the gateway ends the stream after this many
   * milliseconds. The range is 1,000 to 3,600,000, and the default is 300,000
   * (5 minutes).
   */
  idleTimeoutMs?: number;
}

/** The options of {@link Hub.cancelStream}. */
export interface CancelOptions extends CallOptions {
  /**
   * For how many seconds the hub remembers to cancel a stream that has not
   * opened yet, up to 86,400. The default is 3,600.
   */
  pendingSeconds?: number;
}

/** The settings of a job queue (subscription). */
export interface SubscriptionSettings {
  /**
   * The length of a new lease, in seconds. A lease keeps other workers from
   * getting a job, so the job of a crashed worker waits for up to this long.
   * The default is 30.
   */
  ackWaitSeconds?: number;
  /**
   * The number of attempts before a job becomes a dead letter. The default is
   * 10.
   */
  deliveriesMax?: number;
  /**
   * The pauses between the attempts at a job, in seconds. The last pause
   * repeats. The default is `[1, 5, 30]`.
   */
  backoffSeconds?: readonly number[];
  /**
   * How many jobs all workers together may hold at once. The default is 100.
   */
  outstandingMax?: number;
  /**
   * A rate limit: how many jobs all workers together get in a second, including
   * retries. The rate may be a fraction. By default, there is no limit, and
   * `null` removes the limit.
   */
  deliveriesPerSecond?: number | null;
  /**
   * The age in seconds at which a job becomes a dead letter, up to 30 days. The
   * default is 604,800 (7 days).
   */
  retentionSeconds?: number;
  /**
   * The number of stored jobs, without dead letters, at which publishers have
   * to wait. By default, there is no limit, and `null` removes the limit.
   */
  backlogMax?: number | null;
  /**
   * The total size in bytes of the stored jobs, including dead letters, at
   * which publishers have to wait. The default is 1 GiB.
   */
  backlogBytesMax?: number;
  /**
   * How many seconds each job waits after its publish before a worker can get
   * it. The delay must be below `retentionSeconds`. The default is 0.
   */
  delaySeconds?: number;
  /**
   * If true, workers get no new jobs. Running jobs continue, and you can still
   * publish.
   */
  paused?: boolean;
  /**
   * If true, workers get each group's jobs one at a time, in order (FIFO). You
   * can't change this setting after you have created the queue.
   */
  ordered?: boolean;
}

/** The options of {@link Hub.putSubscription}. */
export interface PutSubscriptionOptions
  extends SubscriptionSettings, CallOptions {
  /**
   * Where a new job queue begins. With `"new"`, the default, the queue takes
   * only future messages. With `"first"`, it also takes all messages that the
   * gateway's log retention (experimental) has kept. With a position, it takes
   * the kept messages after that position.
   */
  start?: string;
}

/**
 * The state of a job in a job queue.
 *
 * - `waiting`: the job waits for a worker.
 * - `leased`: a worker holds the job.
 * - `delayed`: the job waits for another attempt.
 * - `dead`: the job is a dead letter, which no worker gets until you replay it.
 */
export type MessageState = "waiting" | "leased" | "delayed" | "dead";

/**
 * A job queue (subscription) as the gateway describes it. Besides the settings,
 * it has the number of jobs that are `waiting`, `leased`, `delayed`, `dead` and
 * `completed`. The REST API's reference lists further properties.
 */
export interface Subscription
  extends SubscriptionSettings, Record<MessageState | "completed", number> {
  /** The name of the job queue. */
  name: string;
  /** The groups or patterns whose messages become jobs. */
  groups: string[];
  [more: string]: unknown;
}
