/**
 * What a client URL says about its session. The token is only read here; the
 * gateway checks it.
 */
import { type Moment, now } from "../base/clock.js";
import { fromBase64, fromUtf8 } from "../base/host.js";
import { parameterOf, withParameters } from "../base/query.js";

/** Shorter lives would have the client do little else than renew. */
const LIFE_MS_MIN = 1_000;

/**
 * The part of its life after which a token is due. It is random, so that
 * clients that have connected together don't keep renewing together.
 */
const DUE = { least: 2 / 3, spread: 1 / 6 };

/** The claims that give rights. */
const RIGHTS = ["role", "webpubsub.group"];

/** A parsed result of `getUrl`. */
export interface ClientUrl {
  readonly url: string;
  /** The URL without its access token and rewind. */
  readonly endpoint: string;
  readonly token?: string;
  /** The token's user. */
  readonly userId?: string;
  /**
   * True if the token had expired when it was read, by this machine's clock.
   */
  readonly isExpired: boolean;
  /** How long the token is valid from its issue. `Infinity` if unknown. */
  readonly lifeMs: number;
  /** The time from `readAt` until the token is due for a renewal. */
  readonly dueMs: number;
  readonly readAt: Moment;
  /** Equal for tokens that are known to give the same rights. */
  readonly rights?: string;
  /** Equal for the URLs of one hub and user. */
  readonly subject: string;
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

/** Throws a `TypeError` if `text` is not a client URL. */
export function parseClientUrl(text: string): ClientUrl {
  const url = toWebSocketUrl(text);
  // The errors of `URL` and `WebSocket` would quote the access token.
  if (!url) {
    throw new TypeError(
      "getUrl must return a client URL, such as ws://HOST/client/hubs/HUB?access_token=TOKEN",
    );
  }
  const endpoint = withParameters(url, {
    access_token: undefined,
    oncewire_rewind: undefined,
  });

  const token = parameterOf(url, "access_token") || undefined;
  const claims = claimsOf(token ?? "");
  const [userId] = textsOf(claims.sub);
  const path = /^\w+:\/\/[^/?]+([^?]*)/.exec(url)![1]!;
  const hub =
    /\/hubs\/([^/]+)\/?$/.exec(path)?.[1] ?? parameterOf(url, "hub") ?? path;
  // Only their rights tell the anonymous visitors of a page apart.
  const isVisitor = userId === undefined && isPage();
  const rights = isVisitor ? RIGHTS.map((name) => textsOf(claims[name])) : [];
  const isExpired = Number(claims.exp) * 1000 < Date.now();
  const lifeMs = lifeOf(claims);
  return {
    url,
    endpoint,
    token,
    userId,
    isExpired,
    lifeMs,
    dueMs: lifeMs * (DUE.least + DUE.spread * Math.random()),
    readAt: now(),
    rights: rightsOf(claims) ?? token,
    subject: JSON.stringify([hub.toLowerCase(), userId]),
    owner: JSON.stringify([hub.toLowerCase(), userId, ...rights]),
  };
}

/** Only a token without `iat` depends on this machine's clock. */
function lifeOf({ iat, exp }: Record<string, unknown>): number {
  const issuedAt = typeof iat === "number" ? iat * 1000 : Date.now();
  const lifeMs = Number(exp) * 1000 - issuedAt;
  return lifeMs > 0 ? Math.max(lifeMs, LIFE_MS_MIN) : Infinity;
}

/**
 * Returns nothing for a token without roles, whose session may get them from a
 * `connect` handler. That can also read the other claims.
 */
function rightsOf(claims: Record<string, unknown>): string | undefined {
  const roles = textsOf(claims.role).sort();
  if (roles.length === 0) return undefined;
  const { iat, exp, nbf, jti, role, ...others } = claims;
  return JSON.stringify([roles, others]);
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
