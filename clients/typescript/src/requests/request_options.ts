/** The options that several kinds of request share. */
import type { Metadata } from "../wire/frames.js";

/** The option with which a program continues where it stopped after a crash. */
export interface StateOption {
  /**
   * Any JSON value that says how far your program got, such as an order number.
   * The client saves the value and the request to its store in one write. After
   * a restart, `start` returns the latest value.
   */
  state?: unknown;
}

/** The options that messages and streams have in common. */
export interface MessageOptions {
  /** Strings that receivers get with the message, as `message.metadata`. */
  metadata?: Metadata;
  /**
   * If true, this session does not get its own message. The default is false.
   */
  noEcho?: boolean;
  /**
   * The message's time to live (TTL): how many seconds it may wait for a member
   * of the group, up to 300. By default, there is no limit.
   *
   * For a `publish` without the option `state`, the time begins at your call.
   * If it runs out before the gateway has the message, the call rejects with the
   * code `Expired`.
   *
   * If the client has already sent or restored the message, the call waits for
   * a connection, because only the gateway knows whether it arrived in time.
   * For a transaction or with `state`, the time begins at the gateway.
   */
  ttlSeconds?: number;
}
