/** A request in the client's queue, and the kinds of request. */
import type { Deferred } from "../base/async.js";
import type { Moment } from "../base/clock.js";
import type { Response, Upstream } from "../wire/frames.js";
import type { Expiry } from "./expiry.js";

/** The message that a transaction acknowledges. */
export interface Input {
  readonly group?: string;
  /** See `Message.watermark`. */
  readonly watermark: string;
}

export interface SubmitOptions {
  /**
   * The application's state, to be stored with the request. For a transaction
   * with an input, it is stored with its success.
   */
  state?: unknown;
  input?: Input;
  /**
   * Exempt from the limits. A worker must be able to settle while its publishes
   * are held back by the queue that it drains.
   */
  isUrgent?: boolean;
  /**
   * Goes before all other requests, because it restores a group of a lost
   * session.
   */
  isRejoin?: boolean;
  /**
   * How long the request is worth sending, if not for as long as the session.
   * Such a request is not stored.
   */
  scope?: "socket" | "process";
  /** The group, if this is a publish with `latest`. */
  latestOf?: string;
  /** The frame's time to live, if the time until it is sent counts. */
  ttlSeconds?: number;
  /**
   * Called when the request gets its place. Changes to the journal are stored
   * in the same write as the request.
   */
  onAdmit?(): void;
  /** Called with the successful response, before the next frame is handled. */
  onSuccess?(): void;
}

/**
 * ```text
 * waiting --> storing --> ready --> sent --> (an outcome)
 *                ^          ^        | |
 *                |          '-refused' |
 *                '--------held---------'
 * ```
 *
 * - `waiting`: for a place among the outstanding requests.
 * - `refused`: for now, as with `TooManyRequests`. A timer makes it ready.
 * - `held`: a forbidden join, while the client looks for new rights.
 *
 * When a socket ends, the sent and the refused requests are ready again.
 */
type Phase = "waiting" | "storing" | "ready" | "sent" | "refused" | "held";

export interface Request extends SubmitOptions {
  frame: Upstream;
  expiry?: Expiry;
  id: number;
  /** An ack id from the counter, until the request is first sent. */
  unsentAckId?: number;
  bytes: number;
  result: Deferred<Response>;
  phase: Phase;
  /** The copies that were written to a socket and may have taken effect. */
  copies: number;
  /** When the first of them was written, unless an earlier client did that. */
  sentAt?: Moment;
  /** True if it was made with a `state`, which the store may have already. */
  hasState?: boolean;
  /** True for a plain publish once a later one has taken effect. */
  isOvertaken?: boolean;
  /**
   * True for a join that a lost session may have executed. The group's messages
   * since then have ended with that session.
   */
  isInterrupted?: boolean;
  /** True for a join or a leave that is repeated although it may have taken effect. */
  wasUndone?: boolean;
  /** The ticks since it was sent on this socket. */
  age: number;
}

export function isJoinOrLeave({ frame }: Request): boolean {
  return frame.type === "joinGroup" || frame.type === "leaveGroup";
}

/** True for a join and a leave of one group, in either order. */
export function areOpposite(one: Request, other: Request): boolean {
  if (!isJoinOrLeave(one) || !isJoinOrLeave(other)) return false;
  return one.frame.type !== other.frame.type && groupOf(one) === groupOf(other);
}

export function groupOf({ frame }: Request): string | undefined {
  return "group" in frame ? frame.group : undefined;
}

export function isInFlight({ phase }: Request): boolean {
  return phase === "sent";
}

/** True if a copy may have taken effect, other than the one in flight. */
export function wasSentBefore(request: Request): boolean {
  return request.copies > (isInFlight(request) ? 1 : 0);
}

/** Whether a request waits behind a refused publish. */
export function isOrderedPublish({ frame, isUrgent }: Request): boolean {
  if (isUrgent) return false;
  return frame.type === "sendToGroup" || frame.type === "transaction";
}

export function isPlainPublish(request: Request): boolean {
  return (
    isOrderedPublish(request) &&
    request.latestOf === undefined &&
    startedStreamOf(request.frame) === undefined
  );
}

/** Returns the id of the stream that a frame starts, continues or ends. */
export function streamIdOf(frame: Upstream): string | undefined {
  return "streamId" in frame ? frame.streamId : startedStreamOf(frame);
}

/** Returns the id of the stream that a frame starts. */
export function startedStreamOf(frame: Upstream): string | undefined {
  return frame.type === "sendToGroup" ? frame.stream?.streamId : undefined;
}

/** Returns the groups to which a request publishes. */
export function groupsOf({ frame }: Request): string[] {
  if (frame.type === "sendToGroup") return [frame.group];
  if (frame.type !== "transaction") return [];
  return frame.messages.map(({ group }) => group);
}

export function publishesTo(request: Request, group: string): boolean {
  return groupsOf(request).includes(group);
}
