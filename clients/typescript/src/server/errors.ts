/** The errors of a call. Each tells whether the call may have taken effect. */
import { RefusedError } from "../base/errors.js";

/**
 * For all of `retrySeconds`, the gateway was unreachable or busy. Nothing was
 * changed, so you can call again.
 */
export class UnavailableError extends Error {
  override readonly name = "UnavailableError";
}

/** The code of a response that comes from elsewhere, such as a proxy. */
export const NOT_A_GATEWAY = "NotAGateway";

const BY_CODE = new Map([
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
export function refusalOf(status: number, text: string): RefusedError {
  const body = parse(text);
  if (typeof body?.code !== "string") {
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
