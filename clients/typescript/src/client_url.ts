/**
 * What a client URL says about its session. The token is only read here; the
 * gateway checks it.
 */
import { toBytes } from "./payload.js";

/** A parsed result of `getUrl`. */
export interface ClientUrl {
  readonly url: URL;
  /** The URL without its access token and rewind. */
  readonly endpoint: string;
  /** The token's user. */
  readonly userId?: string;
  /** The token's groups. */
  readonly groups: string[];
  /**
   * True if the token had expired when it was read, by this machine's clock.
   */
  readonly isExpired: boolean;
  /** Equal for the URLs that may share a stored session. */
  readonly owner: string;
}

/**
 * Whether this runs in a page, which several people may use in turn, and which
 * can end at any moment.
 */
export function isPage(): boolean {
  return "document" in globalThis;
}

/**
 * Returns the text of a result of `getUrl`. An error status throws, since the
 * next call may succeed.
 */
export async function urlTextOf(result: string | Response): Promise<string> {
  if (typeof result !== "object" || !(result instanceof Response)) {
    return result;
  }
  const body = (await result.text()).trim();
  if (!result.ok) throw new Error(`getUrl got the status ${result.status}`);
  // Some frameworks send a route's string as JSON.
  return /^".*"$/.test(body) ? JSON.parse(body) : body;
}

/** Throws a `TypeError` if `text` is not a client URL. */
export function parseClientUrl(text: string): ClientUrl {
  const url = toWebSocketUrl(text);
  // The errors of `URL` and `WebSocket` would quote the access token.
  if (!url) {
    throw new TypeError(
      "getUrl must return a client URL, such as ws://HOST/client/hubs/HUB?access_token=TOKEN",
    );
  }
  url.hash = "";
  // After a `TooManyRequests`, the gateway then keeps later publishes from
  // passing the refused one.
  url.searchParams.set("oncewire_order", "strict");
  const endpoint = new URL(url);
  for (const name of ["access_token", "oncewire_rewind"]) {
    endpoint.searchParams.delete(name);
  }

  const claims = claimsOf(url.searchParams.get("access_token") ?? "");
  const [userId] = textsOf(claims.sub);
  const groups = textsOf(claims["webpubsub.group"]);
  const hub =
    /\/hubs\/([^/]+)\/?$/.exec(url.pathname)?.[1] ??
    url.searchParams.get("hub") ??
    url.pathname;
  // Only their rights tell the anonymous visitors of a page apart.
  const rights =
    userId === undefined && isPage() ? [textsOf(claims.role), groups] : [];
  const isExpired = Number(claims.exp) * 1000 < Date.now();
  return {
    url,
    endpoint: endpoint.href,
    userId,
    groups,
    isExpired,
    owner: JSON.stringify([hub.toLowerCase(), userId, ...rights]),
  };
}

function toWebSocketUrl(text: string): URL | undefined {
  try {
    return /^(ws|http)s?:/i.test(text)
      ? new URL(text.replace(/^http/i, "ws"))
      : undefined;
  } catch {
    return undefined;
  }
}

/** A token that is not a JWT has no claims. */
function claimsOf(token: string): Record<string, unknown> {
  try {
    const base64 = token
      .split(".")[1]!
      .replaceAll("-", "+")
      .replaceAll("_", "/");
    return { ...JSON.parse(new TextDecoder().decode(toBytes(base64))) };
  } catch {
    return {};
  }
}

/** A claim is a string or a list of strings. */
function textsOf(claim: unknown): string[] {
  return [claim]
    .flat()
    .filter(
      (value): value is string => typeof value === "string" && value !== "",
    );
}
