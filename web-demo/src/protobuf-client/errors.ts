/**
 * The errors with which a request can fail.
 */

/** The gateway refused the request; it had no effect. */
export class RefusedError extends Error {
  override readonly name = "RefusedError";

  /** `reason` is the error's name on the wire, such as `Forbidden`. */
  constructor(
    readonly reason: string,
    message: string,
  ) {
    super(message);
  }
}

/** The session ended before the request was acknowledged. */
export class SessionLostError extends Error {
  override readonly name = "SessionLostError";

  constructor() {
    super("the session ended before the request was acknowledged: it may or may not have taken effect");
  }
}

/** Too many requests are waiting for acks, or the storage is full. The request was not sent. */
export class OutboxFullError extends Error {
  override readonly name = "OutboxFullError";

  constructor() {
    super("too many requests are waiting for an ack");
  }
}

/** The client was stopped before the request was acknowledged. */
export class StoppedError extends Error {
  override readonly name = "StoppedError";

  constructor() {
    super("the client was stopped");
  }
}
