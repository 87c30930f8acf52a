/**
 * Calls `getUrl`, and tells a denial by the application from a failure that
 * may pass.
 */
import { AccessDeniedError } from "../base/errors.js";
import { isResponse } from "../base/host.js";

/**
 * What `getUrl` may return: a client URL, a `Response` whose body is that URL,
 * or `null` to deny access.
 */
export type UrlResult = string | Response | null;

/** See `ClientOptions.getUrl`. */
export interface UrlSource {
  getUrl(): UrlResult | Promise<UrlResult>;
}

/**
 * Firewalls send a 403 with HTML for a while, and frameworks for good. It is a
 * denial once such answers in a row have lasted this long.
 */
const DENIAL_MS = 60_000;

/**
 * The most that the time between two of those answers counts, so that one
 * before a machine sleeps and one after it don't make a denial.
 */
const GAP_MS_MAX = 10_000;

/** A deploy can cause a 401 for a while. After this long, the login has ended. */
const LOGGED_OUT_MS = 60_000;

/** How Django, Laravel and Rails refuse a POST without their CSRF token. */
const CSRF_STATUSES = [403, 419, 422];

/** The route, or something in its place, has answered without a URL. */
class RouteError extends Error {
  /** True if there has been nothing but 401 for `LOGGED_OUT_MS`. */
  isLoggedOut = false;

  constructor(
    readonly status: number,
    isPage: boolean,
  ) {
    const page = isPage ? "an HTML page with " : "";
    const hint =
      isPage && CSRF_STATUSES.includes(status)
        ? ". If your framework checks for CSRF, getUrl must send the CSRF token"
        : "";
    super(`getUrl got ${page}the status ${status}${hint}`);
  }
}

/** True for a 403 with HTML, which is a denial only if it lasts. */
export function isDoubtful(error: unknown): boolean {
  return error instanceof RouteError && error.status === 403;
}

/** See `RouteError.isLoggedOut`. */
export function isLoggedOut(error: unknown): boolean {
  return error instanceof RouteError && error.isLoggedOut;
}

/** How many causes of an error are examined. They can form a cycle. */
const CAUSES_MAX = 10;

/**
 * SvelteKit's development server replaces `fetch`, and refuses a relative URL
 * with errors that have neither a code nor a cause.
 */
const SVELTEKIT_REFUSAL = /^Cannot .* relative URL \(/;

/**
 * True if `getUrl` has asked for a URL that this host can't parse, as a relative
 * one is during server rendering.
 */
export function isInvalidUrl(error: any): boolean {
  for (let causes = 0; error && causes <= CAUSES_MAX; causes++) {
    if (error.code === "ERR_INVALID_URL") return true;
    if (SVELTEKIT_REFUSAL.test(error.message)) return true;
    error = error.cause;
  }
  return false;
}

export class TokenRoute {
  readonly #options: UrlSource;
  /**
   * The latest 403s with HTML in a row: how long they have lasted, and the
   * `performance.now` of the last one.
   */
  #doubt: { ms: number; at: number } | undefined;
  /** The `performance.now` of the first of the latest 401s in a row. */
  #unauthorizedAt: number | undefined;

  constructor(options: UrlSource) {
    this.#options = options;
  }

  /**
   * Returns the text of the result. Throws an `AccessDeniedError` if access is
   * denied, and another error if the next call may succeed.
   */
  async call(): Promise<string> {
    try {
      const text = await textOf(await this.#options.getUrl());
      this.#doubt = undefined;
      this.#unauthorizedAt = undefined;
      return text;
    } catch (error) {
      if (error instanceof RouteError && error.status === 401) {
        const now = performance.now();
        this.#unauthorizedAt ??= now;
        error.isLoggedOut = now - this.#unauthorizedAt >= LOGGED_OUT_MS;
      } else {
        this.#unauthorizedAt = undefined;
      }
      if (isDoubtful(error)) this.#addDoubt();
      else this.#doubt = undefined;
      throw error;
    }
  }

  /** Throws an `AccessDeniedError` once the 403s have lasted `DENIAL_MS`. */
  #addDoubt(): void {
    const now = performance.now();
    const { ms, at } = this.#doubt ?? { ms: 0, at: now };
    this.#doubt = { ms: ms + Math.min(now - at, GAP_MS_MAX), at: now };
    if (this.#doubt.ms >= DENIAL_MS) throw new AccessDeniedError();
  }
}

async function textOf(result: UrlResult): Promise<string> {
  if (result === null) throw new AccessDeniedError();
  if (isResponse(result)) return textOfResponse(result);
  if (/^\s*</.test(result)) throw new Error("getUrl has returned HTML");
  return result;
}

async function textOfResponse(response: Response): Promise<string> {
  const { ok, status } = response;
  // The status of a failure counts even if its body can't be read.
  const reading = ok ? response.text() : response.text().catch(() => "");
  const body = (await reading).trim();
  // Express and Flask label any string as HTML, so the body comes first.
  if (ok && /^(ws|http)s?:\/\//i.test(body)) return body;
  // Some frameworks send a route's result as JSON.
  if (ok && /^(".*"|null)$/.test(body)) return textOf(JSON.parse(body));
  if (isHtml(response, body)) throw new RouteError(status, true);
  if (status === 403) throw new AccessDeniedError();
  if (!ok) throw new RouteError(status, false);
  return body;
}

/** Some proxies give their pages no type, or the wrong one. */
function isHtml(response: Response, body: string): boolean {
  // Flask labels even an empty denial as HTML.
  const isEmpty = response.headers?.get("content-length") === "0";
  if (isEmpty && response.status === 403) return false;
  const type = response.headers?.get("content-type") ?? "";
  if (/html/i.test(type)) return true;
  return body.startsWith("<") && !/xml/i.test(type);
}
