/** The options and results of `Hub`. */
import type { Metadata } from "../wire/frames.js";
import type { Payload } from "../wire/payload.js";

export interface HubOptions {
  /**
   * `Endpoint=…;AccessKey=…;`. Default: the environment variable
   * `ONCEWIRE_CONNECT`, which is read at first use.
   */
  connectionString?: string;
  /** How long a call is retried. It may be `Infinity`. Default: 10. */
  retrySeconds?: number;
}

export interface CallOptions {
  /** Makes the call reject with its reason. The call may have taken effect. */
  signal?: AbortSignal;
}

export interface PurgeOptions extends CallOptions {
  /**
   * With the state `waiting`, drops only this group's messages: the held ones
   * at once, and the others as the subscription reaches them.
   */
  group?: string;
}

export interface ClientUrlOptions {
  /** Default: an anonymous client. */
  user?: string;
  roles?: readonly string[];
  /** The client joins them when it connects. */
  groups?: readonly string[];
  /** How long a client can connect with the URL. Default: 60. */
  minutes?: number;
  /** The gateway's address, if clients reach it at another than this server. */
  endpoint?: string;
  /**
   * When the token's life begins. Take it before you read the user's rights, so
   * that `revokeTokens` also covers a URL that was being made while they changed.
   * Default: now.
   */
  issuedAt?: Date;
}

export interface RevokeOptions extends CallOptions {
  /**
   * At most 300 s ahead of the gateway's clock. The default covers each token
   * that was signed before the call, and none that is signed after it, by this
   * machine's clock.
   */
  issuedBefore?: Date;
}

export interface MessageOptions {
  /**
   * A message id in ASCII. The hub publishes an id once within
   * `message_id_window_seconds`, which is 300 by default.
   */
  id?: string;
  metadata?: Metadata;
  /**
   * How long the message may wait for a member, up to 300. Default: no limit.
   */
  ttlSeconds?: number;
}

export interface SendOptions extends MessageOptions, CallOptions {}

export interface ExcludeOptions extends CallOptions {
  /** The connection ids that the call leaves out. These are not user ids. */
  excluded?: readonly string[];
}

export interface PublishOptions extends SendOptions, ExcludeOptions {}

/** A message of a transaction. */
export interface Message extends MessageOptions {
  group: string;
  data: Payload;
}

/**
 * To repeat a transaction after a restart, store a `requestId` and the time
 * `firstSent` before the first call, and give both each time. Once the gateway
 * may have forgotten them, the call rejects with an `OutcomeUnknownError`, and
 * publishes nothing.
 */
export interface TransactionOptions extends CallOptions {
  /** 1 to 256 visible ASCII characters. */
  requestId?: string;
  firstSent?: Date;
}

export interface HistoryOptions extends CallOptions {
  /** The number of messages. Default: 50. */
  last?: number;
  /** A position, such as the `before` of a result. Default: the end. */
  before?: string | null;
}

export interface StreamOptions extends CallOptions {
  /** Default: a random id. */
  id?: string;
  metadata?: Metadata;
  /**
   * How long members wait if this process dies. From 1,000 to 3,600,000;
   * default 300,000.
   */
  idleTimeoutMs?: number;
}

export interface CancelOptions extends CallOptions {
  /**
   * How long the hub remembers the Stop of a stream that has yet to open, up to
   * 86,400. Default: 3,600.
   */
  pendingSeconds?: number;
}

/** The guide "Durable subscriptions" has their meanings and defaults. */
export interface SubscriptionSettings {
  ackWaitSeconds?: number;
  deliveriesMax?: number;
  backoffSeconds?: readonly number[];
  outstandingMax?: number;
  /**
   * Limits new leases for all workers together, retries included. It may be a
   * fraction. `null` removes the limit.
   */
  deliveriesPerSecond?: number | null;
  retentionSeconds?: number;
  /** `null` removes the limit. */
  backlogMax?: number | null;
  backlogBytesMax?: number;
  /** A job is due this long after its publish. Below `retentionSeconds`. */
  delaySeconds?: number;
  /** No new leases are given. Current ones, and publishing, go on. */
  paused?: boolean;
  /**
   * Each group's jobs are leased one at a time, in order. It can't be changed
   * after the creation.
   */
  ordered?: boolean;
}

export interface PutSubscriptionOptions
  extends SubscriptionSettings, CallOptions {
  /**
   * Where a new subscription begins: `new` (the default), `first` or a position.
   */
  start?: string;
}

export type MessageState = "waiting" | "leased" | "delayed" | "dead";

/** The gateway's JSON: the settings, and counts such as `waiting` and `dead`. */
export interface Subscription
  extends SubscriptionSettings, Record<MessageState | "completed", number> {
  name: string;
  groups: string[];
  [more: string]: unknown;
}
