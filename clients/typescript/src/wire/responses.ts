/** Tells the gateway's HTTP responses from those of others, such as a proxy. */

/** The header with the code of a REST error or a refused handshake. */
export const ERROR_CODE_HEADER = "x-ms-error-code";

/** Each response of the REST API has this header. */
const API_HEADER = "api-supported-versions";

/** How much of a body or an error goes into a reason, in characters. */
const DETAIL_LENGTH_MAX = 500;

/** Describes a response for which `hasNoRoute` is true. */
export const NO_ROUTE = describeForeign(404);

export function describeForeign(status: number): string {
  return `status ${status}, which is not a gateway's: a proxy has no route to the gateway, or the endpoint URL is wrong`;
}

/**
 * Whether a REST call has got somebody else's success. Without the gateway's
 * route, a proxy may pass it to a web application that has a page for any path.
 */
export function isForeignSuccess({ ok, headers }: Response): boolean {
  return ok && !headers.has(API_HEADER);
}

/** Other servers have error codes too, but not of this form. */
export function isGatewayCode(code: unknown): code is string {
  return typeof code === "string" && /^(Error|Warning|Info)\./.test(code);
}

/**
 * Whether a response is somebody else's 404, which counts as an outage. Traefik,
 * for example, sends one while a container is replaced.
 */
export function hasNoRoute(status: number | undefined, code: unknown): boolean {
  return status === 404 && !isGatewayCode(code);
}

/** Why a socket has not opened. */
export interface Refusal {
  reason: string;
  /** Only the gateway can refuse a client. Without a status, this is an outage. */
  status?: number;
}

/** Describes the response to a handshake that has not opened a socket. */
export function refusalOf(
  status: number | undefined,
  headerOf: (name: string) => unknown,
  body: string,
): Refusal {
  const code = headerOf(ERROR_CODE_HEADER);
  if (hasNoRoute(status, code)) return { reason: NO_ROUTE };
  let reason = `HTTP status ${status}`;
  if (!isGatewayCode(code)) reason += ", which is not a gateway's";
  if (isPlainText(headerOf("content-type"))) reason = withDetail(reason, body);
  // With this header, the gateway says that a proxy has stripped the upgrade.
  const isRefused = isGatewayCode(code) && !headerOf("sec-websocket-version");
  return { reason, status: isRefused ? status : undefined };
}

/** The gateway explains a refusal in plain text. */
export function isPlainText(contentType: unknown): boolean {
  return `${contentType}`.startsWith("text/plain");
}

/** Adds somebody else's text, unless that quotes a URL with a token. */
export function withDetail(reason: string, text: string): string {
  const detail = text.slice(0, DETAIL_LENGTH_MAX).trim();
  return detail && !detail.includes("_token=")
    ? `${reason}: ${detail}`
    : reason;
}
