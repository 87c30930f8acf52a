/** The errors of a call. Each tells whether the call may have taken effect. */
import { RefusedError } from "../base/errors.js";
import { ERROR_CODE_HEADER, isGatewayCode } from "../wire/responses.js";

/**
 * The gateway was unreachable or busy for all of `retrySeconds`. The call has
 * changed nothing, so you can safely repeat it.
 *
 * Deno and workerd don't reveal whether a failed request was sent. There, a
 * change to an unreachable gateway fails with {@link OutcomeUnknownError}
 * instead. In Bun, that holds for PUT and DELETE requests.
 *
 * @example
 * ```ts
 * import { UnavailableError } from "oncewire-client/server";
 *
 * try {
 *   await hub.publish("lobby", { text: "hello" });
 * } catch (error) {
 *   if (!(error instanceof UnavailableError)) throw error;
 *   console.log("not published, so try again later");
 * }
 * ```
 */
export class UnavailableError extends Error {
  /** The name of the error's class. */
  override readonly name = "UnavailableError";
}

/**
 * {@link Hub.publishMany} has stopped early. The first `published` messages are
 * published, the next `unknown` messages may be, and no later one is. The
 * property `cause` has the reason.
 *
 * @example
 * ```ts
 * import { PublishManyError } from "oncewire-client/server";
 *
 * const messages = [{ group: "lobby", data: { text: "hello" } }];
 * try {
 *   await hub.publishMany(messages);
 * } catch (error) {
 *   if (!(error instanceof PublishManyError)) throw error;
 *   console.log("left:", messages.slice(error.published + error.unknown));
 * }
 * ```
 */
export class PublishManyError extends Error {
  /** The name of the error's class. */
  override readonly name = "PublishManyError";

  /** @internal */
  constructor(
    /**
     * How many of the first messages are published. This includes messages whose
     * ids the hub already knew.
     */
    readonly published: number,
    /** How many messages after those may or may not be published. */
    readonly unknown: number,
    cause: unknown,
  ) {
    super(
      `published ${published} messages, and ${unknown} more have an unknown outcome: ${String(cause)}`,
      { cause },
    );
  }
}

/** The code of a response that comes from elsewhere, such as a proxy. */
export const NOT_A_GATEWAY = "NotAGateway";

const BY_CODE = new Map([
  // The endpoint is wrong, which says nothing about the call's target.
  ["Error.Path.Unknown", NOT_A_GATEWAY],
  ["Error.Message.PayloadMismatch", "PayloadMismatch"],
  ["Error.Delivery.Stale", "Stale"],
  ["Error.Producer.Fenced", "Stale"],
  ["Error.Stream.Conflict", "StreamEnded"],
  ["Error.Stream.Ended", "StreamEnded"],
  ["Error.Stream.Gap", "StreamEnded"],
]);

const BY_STATUS = new Map([
  [401, "Unauthorized"],
  [403, "Forbidden"],
  [404, "NotFound"],
  [409, "Conflict"],
  [410, "Compacted"],
]);

/** Returns the error for an unsuccessful response. */
export function refusalOf(response: Response, text: string): RefusedError {
  const { status, statusText, headers } = response;
  // The gateway sends no JSON for HEAD, or for a path outside its API.
  const body = parse(text) ?? {
    code: headers.get(ERROR_CODE_HEADER),
    message: text || statusText,
  };
  if (!isGatewayCode(body.code)) {
    const message = `the response has the status ${status}, and is not a gateway's; check the endpoint`;
    return Object.assign(new RefusedError(NOT_A_GATEWAY, message), { status });
  }
  const code = BY_CODE.get(body.code) ?? BY_STATUS.get(status) ?? "BadRequest";
  const message = `${body.message} (${status} ${body.code})`;
  const error = new RefusedError(code, message, body.first);
  return Object.assign(error, { status, body });
}

function parse(text: string): any {
  try {
    return JSON.parse(text);
  } catch {
    return undefined;
  }
}
