/** The options that several kinds of request share. */
import type { Metadata } from "../wire/frames.js";

export interface StateOption {
  /**
   * Any JSON value. It is stored in the same write as the request, and the next
   * `start` returns the latest one.
   */
  state?: unknown;
}

export interface MessageOptions {
  metadata?: Metadata;
  /** If true, this session does not get the message. */
  noEcho?: boolean;
  /**
   * How long the message may wait for a member, up to 300. Default: no limit.
   *
   * For `publish` without `state`, the time in the client's queue counts. If it
   * runs out there, the call rejects with the code `Expired`.
   */
  ttlSeconds?: number;
}
