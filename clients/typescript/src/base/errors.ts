const REFUSED = Symbol.for("oncewire-client.RefusedError");
const UNKNOWN = Symbol.for("oncewire-client.OutcomeUnknownError");

const REPEAT_ADVICE =
  "A repeat may take effect twice, unless it publishes a message with an id, which the hub remembers for 5 minutes by default (message_id_window_seconds)";

/**
 * The gateway has refused a request, or has ended a worker. The library also
 * throws this error for a request that the gateway would have refused. The
 * property `code` has the reason.
 *
 * @example
 * ```ts
 * import { RefusedError } from "oncewire-client";
 *
 * try {
 *   await client.publish("staff", { text: "hello" });
 * } catch (error) {
 *   if (!(error instanceof RefusedError)) throw error;
 *   console.log(error.code); // Such as "Forbidden"
 * }
 * ```
 */
export class RefusedError extends Error {
  /** The name of the error's class. */
  override readonly name = "RefusedError";
  /** The HTTP status, if a call of `Hub` got a response. */
  declare readonly status?: number;
  /** The JSON body, if a call of `Hub` got a response from the gateway. */
  declare readonly body?: any;

  /**
   * `oncewire-client/server` has its own copy of this class.
   *
   * @internal
   */
  static override [Symbol.hasInstance](value: any): value is RefusedError {
    return value?.[REFUSED] === true;
  }

  /** @internal */
  constructor(
    /**
     * The gateway's name for the error, such as `Forbidden`, `BadRequest`,
     * `PayloadMismatch`, `Compacted`, `Stale` or `Expired`. The library adds the
     * code `NotAGateway`, if `Hub` got a response from something else, such as a
     * proxy.
     */
    readonly code: string,
    message: string,
    /**
     * With the code `Compacted`, the position just before the oldest message
     * that the group's history still has.
     */
    readonly position?: string,
  ) {
    super(`${code}: ${message}`);
    Object.defineProperty(this, REFUSED, { value: true });
  }
}

/**
 * The request may or may not have taken effect. A repeat may take effect
 * twice, unless it publishes a message with an id. The id prevents a duplicate
 * only while the hub remembers it: by default for 5 minutes (the setting
 * `message_id_window_seconds`). The `id` of an `invoke` lasts only one session.
 *
 * `OncewireClient` throws this error if the gateway answers `AlreadyUsed`. The
 * gateway has then executed a request with the same ack id (request number),
 * but too long ago to know which request that was. `Hub` throws this error if
 * none of its retries got a conclusive response. The request may then still
 * take effect later.
 *
 * @example
 * ```ts
 * import { OutcomeUnknownError } from "oncewire-client";
 *
 * const publish = () => client.publish("orders", { text: "7" }, { id: "7" });
 * try {
 *   await publish();
 * } catch (error) {
 *   if (!(error instanceof OutcomeUnknownError)) throw error;
 *   await publish(); // For 5 minutes, the id prevents a duplicate.
 * }
 * ```
 */
export class OutcomeUnknownError extends Error {
  /** The name of the error's class. */
  override readonly name: string = "OutcomeUnknownError";
  /** `AlreadyUsed`, if that was the gateway's answer. */
  declare readonly code?: string;

  /**
   * `oncewire-client/server` has its own copy of this class.
   *
   * @internal
   */
  static override [Symbol.hasInstance](value: any): boolean {
    if (this === OutcomeUnknownError) return value?.[UNKNOWN] === true;
    return super[Symbol.hasInstance](value);
  }

  /** @internal */
  constructor(
    problem: string,
    options?: { cause?: unknown },
    advice = REPEAT_ADVICE,
  ) {
    super(`${problem.replace(/\.$/, "")}. ${advice}`, options);
    Object.defineProperty(this, UNKNOWN, { value: true });
  }
}

/**
 * The session ended after the client had sent the request, and before the
 * answer arrived. The request may or may not have taken effect.
 *
 * The client normally finishes a publish in its next session. A publish rejects
 * with this error only in these cases:
 *
 * - The gateway has no record of the lost session (no tombstone) that reaches
 *   back to the publish.
 * - Resending the message would break the order of your messages.
 * - `getUrl` has returned a URL for another user.
 *
 * All unanswered requests also get this error if the client loses 32 sessions
 * in a row, each before it could send anything.
 *
 * @example
 * ```ts
 * import { SessionLostError } from "oncewire-client";
 *
 * try {
 *   await client.sendEvent("vote", { text: "yes" });
 * } catch (error) {
 *   if (!(error instanceof SessionLostError)) throw error;
 *   console.log("Please check whether your vote has arrived.");
 * }
 * ```
 */
export class SessionLostError extends OutcomeUnknownError {
  /** The name of the error's class. */
  override readonly name = "SessionLostError";

  /** @internal */
  constructor(advice?: string) {
    super(
      "the session ended, and the request may or may not have taken effect",
      undefined,
      advice,
    );
  }
}

/**
 * Too many requests are unanswered, so `tryPublish` would have had to wait. The
 * client has not stored or sent the message.
 *
 * @example
 * ```ts
 * import { OutstandingLimitError } from "oncewire-client";
 *
 * try {
 *   await client.tryPublish("sensors", { json: { celsius: 21 } });
 * } catch (error) {
 *   if (!(error instanceof OutstandingLimitError)) throw error;
 *   console.log("skipped one reading");
 * }
 * ```
 */
export class OutstandingLimitError extends Error {
  /** The name of the error's class. */
  override readonly name = "OutstandingLimitError";

  /** @internal */
  constructor() {
    super("too many requests are waiting for their outcome");
  }
}

/**
 * The client is not running, or the group's handle or the stream has been
 * closed.
 *
 * If the request was already sent, or stays in the client's store, the error is
 * also an `instanceof` {@link OutcomeUnknownError}. Such a request may still
 * take effect.
 *
 * @example
 * ```ts
 * import { ClosedError } from "oncewire-client";
 *
 * await client.close();
 * await client.publish("lobby", { text: "too late" }).catch((error) => {
 *   console.log(error instanceof ClosedError); // true
 * });
 * ```
 */
export class ClosedError extends Error {
  /** The name of the error's class. */
  override readonly name = "ClosedError";
}

/**
 * `client.work` can't run any more jobs, because all of its handlers are stuck.
 * A handler is stuck if it is still running `graceSeconds` after its time
 * limit, `renewForSeconds`. Only the end of the process stops such handlers, so
 * exit if you catch this error.
 *
 * @example
 * ```ts
 * import { WorkerStuckError } from "oncewire-client";
 *
 * try {
 *   await client.work("emails", console.log, { renewForSeconds: 60 });
 * } catch (error) {
 *   if (!(error instanceof WorkerStuckError)) throw error;
 *   console.error("stuck jobs:", error.keys);
 *   process.exit(1);
 * }
 * ```
 */
export class WorkerStuckError extends Error {
  /** The name of the error's class. */
  override readonly name = "WorkerStuckError";

  /** @internal */
  constructor(
    /** The name of the job queue (subscription). */
    readonly subscription: string,
    /** The `key` of each stuck handler's job. */
    readonly keys: string[],
  ) {
    super(
      `all handlers of ${subscription} still run after renewForSeconds and graceSeconds, with the jobs ${keys.join(", ")}`,
    );
  }
}

/**
 * The client has dropped messages, because your code left 30,000 messages or 32
 * MiB unread. A new call of `messages()` continues after the dropped messages.
 *
 * @example
 * ```ts
 * import { MessagesDroppedError } from "oncewire-client";
 *
 * try {
 *   for await (const message of client.messages()) console.log(message);
 * } catch (error) {
 *   if (!(error instanceof MessagesDroppedError)) throw error;
 *   console.log("reload the data, and call messages() again");
 * }
 * ```
 */
export class MessagesDroppedError extends Error {
  /** The name of the error's class. */
  override readonly name = "MessagesDroppedError";

  /** @internal */
  constructor() {
    super("messages were dropped, because nobody was reading them");
  }
}

/**
 * The gateway has refused the URL that `getUrl` returned, for example because
 * the token is invalid.
 *
 * If the status does not come from the gateway, as with a proxy's 404,
 * `start` keeps trying instead.
 *
 * Browsers hide the HTTP status when a WebSocket is refused. So in a browser,
 * this error occurs only for a token refresh, with the status 401, or with the
 * transport `"http"`.
 *
 * @example
 * ```ts
 * import { HandshakeError } from "oncewire-client";
 *
 * try {
 *   await client.start();
 * } catch (error) {
 *   if (error instanceof HandshakeError) console.error(error.status);
 *   throw error;
 * }
 * ```
 */
export class HandshakeError extends Error {
  /** The name of the error's class. */
  override readonly name = "HandshakeError";

  /** @internal */
  constructor(
    /** The HTTP status of the refusal, such as 401. */
    readonly status: number,
    reason: string,
  ) {
    super(`the gateway refused the connection: ${reason}`);
  }
}

/**
 * Your `getUrl` function has denied access, by returning `null` or a response
 * with the status 403. The client has stopped, and has ended its session. A 403
 * with an HTML page causes this error only after 60 seconds of such answers.
 *
 * @example
 * ```ts
 * import { AccessDeniedError } from "oncewire-client";
 *
 * client.on("error", (error) => {
 *   if (error instanceof AccessDeniedError) location.assign("/login");
 *   else console.error(error);
 * });
 * ```
 */
export class AccessDeniedError extends Error {
  /** The name of the error's class. */
  override readonly name = "AccessDeniedError";

  /** @internal */
  constructor() {
    super("getUrl has denied access");
  }
}

/**
 * The browser blocks the client URL as mixed content.
 *
 * @internal
 */
export class InsecureUrlError extends TypeError {
  constructor() {
    super(
      "an https page can't open a ws:// URL. Pass the gateway's https address to hub.clientUrl, as the option endpoint",
    );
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
 * The client can't read or write its store, where it saves its session. The
 * property `cause` has the underlying error, if there is one.
 *
 * A damaged store makes `start` reject, and stays unchanged. While the disk is
 * full, the client emits `error`, and sends no new requests until there is
 * room.
 *
 * @example
 * ```ts
 * import { StoreError } from "oncewire-client";
 *
 * client.on("error", (error) => {
 *   if (error instanceof StoreError) console.error(error.message, error.cause);
 *   else console.error(error);
 * });
 * ```
 */
export class StoreError extends Error {
  /** The name of the error's class. */
  override readonly name: string = "StoreError";
}

/**
 * Another client is using the store. Give each running client its own store.
 *
 * @example
 * ```ts
 * import { StoreLockedError } from "oncewire-client";
 *
 * try {
 *   await client.start();
 * } catch (error) {
 *   if (!(error instanceof StoreLockedError)) throw error;
 *   console.error("this program is already running");
 * }
 * ```
 */
export class StoreLockedError extends StoreError {
  /** The name of the error's class. */
  override readonly name = "StoreLockedError";
}

/**
 * Another version of this library has written the client's store, in a format
 * that this version can't read. The store is unchanged, and may contain
 * requests that were never sent.
 *
 * @example
 * ```ts
 * import { StoreVersionError } from "oncewire-client";
 *
 * try {
 *   await client.start();
 * } catch (error) {
 *   if (!(error instanceof StoreVersionError)) throw error;
 *   console.error("run the version that has written this store");
 * }
 * ```
 */
export class StoreVersionError extends StoreError {
  /** The name of the error's class. */
  override readonly name = "StoreVersionError";
}
