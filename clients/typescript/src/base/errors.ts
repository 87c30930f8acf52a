const REFUSED = Symbol.for("oncewire-client.RefusedError");
const UNKNOWN = Symbol.for("oncewire-client.OutcomeUnknownError");

/**
 * The gateway refused a request, or would have refused it, or has ended a
 * worker.
 */
export class RefusedError extends Error {
  override readonly name = "RefusedError";
  /** The HTTP status, if `Hub` got a response. */
  declare readonly status?: number;
  /** The gateway's JSON, if `Hub` got a response from it. */
  declare readonly body?: any;

  /** `oncewire-client/server` has its own copy of this class. */
  static override [Symbol.hasInstance](value: any): value is RefusedError {
    return value?.[REFUSED] === true;
  }

  constructor(
    /**
     * The gateway's name for the error, such as `Forbidden`, `BadRequest`,
     * `PayloadMismatch`, `Compacted` or `Stale`. `Hub` has `NotAGateway` for a
     * response from elsewhere, such as a proxy. The client has `Expired` for a
     * publish whose `ttlSeconds` ran out before it was sent.
     */
    readonly code: string,
    message: string,
    /**
     * With `Compacted`, the position right before the oldest message that is
     * kept.
     */
    readonly position?: string,
  ) {
    super(`${code}: ${message}`);
    Object.defineProperty(this, REFUSED, { value: true });
  }
}

/**
 * The request may or may not have taken effect. Repeat it only with a message
 * id.
 *
 * The client gets this if the gateway answers `AlreadyUsed`: it has executed a
 * request with the same ack id, too long ago to tell which. `Hub` gets it if no
 * retry got a response, and the request may then still take effect.
 */
export class OutcomeUnknownError extends Error {
  override readonly name: string = "OutcomeUnknownError";
  /** `AlreadyUsed`, if that was the gateway's answer. */
  declare readonly code?: string;

  /** `oncewire-client/server` has its own copy of this class. */
  static override [Symbol.hasInstance](value: any): boolean {
    if (this === OutcomeUnknownError) return value?.[UNKNOWN] === true;
    return super[Symbol.hasInstance](value);
  }

  constructor(message?: string, options?: { cause?: unknown }) {
    super(message, options);
    Object.defineProperty(this, UNKNOWN, { value: true });
  }
}

/**
 * The session ended after the request was sent and before its outcome arrived.
 * It may or may not have taken effect. A publish gets this only if there is no
 * tombstone that reaches back to it, if a resend would break the order, or if
 * `getUrl` names another user.
 */
export class SessionLostError extends OutcomeUnknownError {
  override readonly name = "SessionLostError";

  constructor() {
    super(
      "the session ended, and the request may or may not have taken effect",
    );
  }
}

/** `tryPublish` would have had to wait. Nothing was stored or sent. */
export class OutstandingLimitError extends Error {
  override readonly name = "OutstandingLimitError";

  constructor() {
    super("too many requests are waiting for their outcome");
  }
}

/**
 * The client is not running, or the stream has been ended. For a request that was
 * sent, or stays in the store, the error is also an `OutcomeUnknownError`.
 */
export class ClosedError extends Error {
  override readonly name = "ClosedError";
}

/**
 * `work` can run no more jobs, because all of its handlers still run
 * `graceSeconds` after `renewForSeconds`. Only the end of the process stops them.
 */
export class WorkerStuckError extends Error {
  override readonly name = "WorkerStuckError";

  constructor(
    readonly subscription: string,
    /** The key of each handler's job. */
    readonly keys: string[],
  ) {
    super(
      `all handlers of ${subscription} still run after renewForSeconds and graceSeconds, with the jobs ${keys.join(", ")}`,
    );
  }
}

/**
 * Messages are gone, because too many were left unread. A new call of
 * `messages()` continues after them.
 */
export class MessagesDroppedError extends Error {
  override readonly name = "MessagesDroppedError";

  constructor() {
    super("messages were dropped, because nobody was reading them");
  }
}

/**
 * The gateway refused the URL that `getUrl` returned. Browsers hide the status
 * for a new session, so there this occurs only for a renewal, with 401.
 */
export class HandshakeError extends Error {
  override readonly name = "HandshakeError";

  constructor(
    readonly status: number,
    reason: string,
  ) {
    super(`the gateway refused the connection: ${reason}`);
  }
}

/**
 * `getUrl` has returned `null` or the status 403; if that came with HTML, for
 * 60 s. The client has stopped, and has ended its session.
 */
export class AccessDeniedError extends Error {
  override readonly name = "AccessDeniedError";

  constructor() {
    super("getUrl has denied access");
  }
}

/**
 * Returns the error for a request that may take effect although `reason` has
 * stopped its client. It is of the same class, and an `OutcomeUnknownError` too.
 */
export function interruptedBy(reason: Error): Error {
  const error =
    reason instanceof AccessDeniedError
      ? new AccessDeniedError()
      : new ClosedError(reason.message);
  error.message += ", and the request may still take effect";
  return Object.defineProperty(error, UNKNOWN, { value: true });
}

/**
 * The store can't be read or written. `cause` has the underlying error, if
 * there is one.
 */
export class StoreError extends Error {
  override readonly name: string = "StoreError";
}

/** Another client is using the store. */
export class StoreLockedError extends StoreError {
  override readonly name = "StoreLockedError";
}

/**
 * Another version of the client has written the store, in a format that this
 * one can't read. Its entries are unchanged, and may include requests that were
 * never sent.
 */
export class StoreVersionError extends StoreError {
  override readonly name = "StoreVersionError";
}
