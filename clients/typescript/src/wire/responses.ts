/** Tells the gateway's HTTP responses from those of others, such as a proxy. */

/** The header with the code of a REST error or a refused handshake. */
export const ERROR_CODE_HEADER = "x-ms-error-code";

/** Each response of the REST API has this header. */
const API_HEADER = "api-supported-versions";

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
