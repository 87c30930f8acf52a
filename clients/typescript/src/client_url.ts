/**
 * What a client URL says about its session. The token is only read here; the
 * gateway checks it.
 */
import { fromBase64, fromUtf8, isResponse } from "./host.js";
import { parameterOf, withParameters } from "./query.js";

/** A parsed result of `getUrl`. */
export interface ClientUrl {
  readonly url: string;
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
  if (!isResponse(result)) return result;
  const body = (await result.text()).trim();
  if (!result.ok) throw new Error(`getUrl got the status ${result.status}`);
  // Some frameworks send a route's string as JSON.
  return /^".*"$/.test(body) ? JSON.parse(body) : body;
}

/** Throws a `TypeError` if `text` is not a client URL. */
export function parseClientUrl(text: string): ClientUrl {
  const given = toWebSocketUrl(text);
  // The errors of `URL` and `WebSocket` would quote the access token.
  if (!given) {
    throw new TypeError(
      "getUrl must return a client URL, such as ws://HOST/client/hubs/HUB?access_token=TOKEN",
    );
  }
  // After a `TooManyRequests`, the gateway then keeps later publishes from
  // passing the refused one.
  const url = withParameters(given, { oncewire_order: "strict" });
  const endpoint = withParameters(url, {
    access_token: undefined,
    oncewire_rewind: undefined,
  });

  const claims = claimsOf(parameterOf(url, "access_token") ?? "");
  const [userId] = textsOf(claims.sub);
  const groups = textsOf(claims["webpubsub.group"]);
  const path = /^\w+:\/\/[^/?]+([^?]*)/.exec(url)![1]!;
  const hub =
    /\/hubs\/([^/]+)\/?$/.exec(path)?.[1] ?? parameterOf(url, "hub") ?? path;
  // Only their rights tell the anonymous visitors of a page apart.
  const rights =
    userId === undefined && isPage() ? [textsOf(claims.role), groups] : [];
  const isExpired = Number(claims.exp) * 1000 < Date.now();
  return {
    url,
    endpoint,
    userId,
    groups,
    isExpired,
    owner: JSON.stringify([hub.toLowerCase(), userId, ...rights]),
  };
}

/** Returns the URL without its fragment, or nothing if it is invalid. */
function toWebSocketUrl(text: string): string | undefined {
  const found = /^(?:ws|http)(s?:\/\/[^\s/?#][^#]*)/i.exec(text);
  if (!found) return undefined;
  const url = `ws${found[1]!.trimEnd()}`;
  try {
    // This only checks it, as far as the host can.
    if (globalThis.URL) new URL(url);
    return url;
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
    // The `atob` of some versions of Hermes needs the padding.
    const padded = base64.padEnd(Math.ceil(base64.length / 4) * 4, "=");
    return { ...JSON.parse(fromUtf8(fromBase64(padded))) };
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
