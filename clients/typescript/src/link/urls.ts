/**
 * Chooses the URL of each attempt to connect, and decides when to call
 * `getUrl`.
 */
import { checkRewind } from "../base/arguments.js";
import { backoff, deferred, within } from "../base/async.js";
import { parameterOf, withParameters } from "../base/query.js";
import { type ClientUrl, isPage, parseClientUrl } from "./client_url.js";
import { type Target, URL_IS_LATE } from "./connection.js";
import type { Renewal } from "./renewal.js";
import { resumeUrlOf, type Session, type StoredSession } from "./session.js";
import { isInvalidUrl, TokenRoute, type UrlSource } from "./token_route.js";

/**
 * How long `start` or a renewal waits for `getUrl` before it asks again, as a
 * multiple of `responseTimeoutMs`.
 */
const URL_TIMEOUTS = 6;

/**
 * How long resumes fail before one asks `getUrl` for the address, in case the
 * gateway has moved. Most outages are shorter, and the spread keeps a longer one
 * from sending all clients to the application at once.
 */
const ADDRESS_MS = { least: 20_000, spread: 20_000 };

interface Settings extends UrlSource {
  acknowledge: string;
  responseTimeoutMs: number;
}

export interface UrlsOwner {
  /**
   * The highest sequence ids that are stored as processed, and that were
   * received.
   */
  sequenceIds(): { storedId: number; receivedId: number };
  /** `getUrl` has returned no usable URL, or has thrown `ERR_INVALID_URL`. */
  onInvalid(error: unknown): void;
  /** `getUrl` names another hub or user than the session has. */
  onForeign(): void;
  onError(error: Error): void;
}

export class Urls {
  readonly #settings: Settings;
  readonly #route: TokenRoute;
  readonly #session: Session;
  readonly #renewal: Renewal;
  readonly #owner: UrlsOwner;
  /** Rejects the latest `ask`. */
  #abort: ((error: Error) => void) | undefined;
  #latest: ClientUrl | undefined;
  /** The number of calls of `getUrl`, and that of the call behind `#latest`. */
  readonly #calls = { count: 0, latest: 0 };
  /**
   * True if `prefetch` has called `getUrl`, and no attempt has used the result.
   */
  #isPrefetched = false;
  /** Counts the attempts, so that one which was given up can tell. */
  #attempts = 0;
  /** True if `getUrl` was called for the current attempt's address. */
  #isFresh = false;
  /** When a resume next asks for the address, by `performance.now`. */
  #addressAt: number | undefined;
  /** The URL of the current attempt to open a session. */
  #opening: ClientUrl | undefined;

  constructor(
    settings: Settings,
    session: Session,
    renewal: Renewal,
    owner: UrlsOwner,
  ) {
    this.#settings = settings;
    this.#route = new TokenRoute(settings);
    this.#session = session;
    this.#renewal = renewal;
    this.#owner = owner;
  }

  /** The latest result of `getUrl`. */
  get latest(): ClientUrl | undefined {
    return this.#latest;
  }

  /**
   * True if the next attempt would have nothing better to offer than the
   * current one.
   */
  get isRefusalFinal(): boolean {
    return this.#isFresh;
  }

  /**
   * Calls `getUrl` until it answers, and keeps the result for the first
   * attempt. Rejects when `failed` does.
   */
  async prefetch(failed: Promise<unknown>): Promise<void> {
    for (let failures = 0; ; failures++) {
      const asked = this.ask().catch((error: Error) => error);
      const error = await Promise.race([asked, failed]);
      if (this.#latest) break;
      this.#owner.onError(error as Error);
      await within(backoff(failures), failed);
    }
    this.#isPrefetched = true;
  }

  /** Calls `getUrl` once. Rejects if that fails or hangs. */
  async ask(): Promise<void> {
    const timeoutMs = URL_TIMEOUTS * this.#settings.responseTimeoutMs;
    const aborted = deferred<never>();
    this.#abort = aborted.reject;
    const fetched = Promise.race([this.#fetch(), aborted.promise]);
    if (!(await within(timeoutMs, fetched))) throw new Error(URL_IS_LATE);
  }

  /** Ends the wait for `getUrl`, whose timer would keep a process alive. */
  stop(error: Error): void {
    this.#abort?.(error);
  }

  /**
   * Begins an attempt. `failures` counts those since the last socket that
   * worked.
   */
  target(failures: number): Target {
    const { current, codec } = this.#session;
    this.#attempts++;
    if (!current || failures === 0) this.#addressAt = undefined;
    const needsAddress = !current || this.#isAddressDue();
    this.#isFresh = needsAddress || this.#isPrefetched;
    const url = current
      ? this.#resumeUrl(current, failures, needsAddress)
      : this.#openingUrl(failures);
    this.#isPrefetched = false;
    return { url, codec, isResume: current !== undefined };
  }

  /** The current attempt has opened a session. Returns its URL. */
  onOpened(): ClientUrl {
    return this.#opening!;
  }

  /**
   * True once in each `ADDRESS_MS`. The first call starts that wait, and a
   * result of true starts the next.
   */
  #isAddressDue(): boolean {
    const now = performance.now();
    const { least, spread } = ADDRESS_MS;
    const next = now + least + spread * Math.random();
    this.#addressAt ??= next;
    if (now < this.#addressAt) return false;
    this.#addressAt = next;
    return true;
  }

  async #openingUrl(failures: number): Promise<string> {
    const attempt = this.#attempts;
    const prefetched = this.#isPrefetched ? this.#latest : undefined;
    const clientUrl = prefetched ?? (await this.#fetch());
    const { url, isExpired } = clientUrl;
    if (attempt !== this.#attempts) throw new Error(URL_IS_LATE);
    this.#opening = clientUrl;
    // A browser hides the gateway's refusal. The token is tried all the same,
    // because the clock may be wrong.
    if (isExpired && failures > 0 && isPage()) {
      const error = new Error("getUrl has returned a token that has expired");
      this.#owner.onError(error);
    }
    this.#session.claim(clientUrl);
    return withParameters(url, { oncewire_client: this.#session.clientId });
  }

  async #resumeUrl(
    session: StoredSession,
    failures: number,
    needsAddress: boolean,
  ): Promise<string> {
    const attempt = this.#attempts;
    if (this.#renewal.needsUrl) {
      await this.#fetch();
    } else if (needsAddress) {
      // This resume needs no new token, so the session must not expire while
      // the application's server hangs.
      await within(this.#settings.responseTimeoutMs, this.#fetch());
    }
    if (attempt !== this.#attempts) throw new Error(URL_IS_LATE);
    const token = this.#renewal.nameToken(failures);
    const { storedId, receivedId } = this.#owner.sequenceIds();
    return withParameters(resumeUrlOf(session), {
      oncewire_token: token,
      oncewire_removals: session.removals ?? 0,
      oncewire_sequence: storedId,
      // It lets the gateway notice that its log was rolled back. New messages
      // would otherwise be dropped here as redeliveries.
      oncewire_received: receivedId,
    });
  }

  async #fetch(): Promise<ClientUrl> {
    const call = ++this.#calls.count;
    const text = await this.#route.call().catch((error) => {
      if (isInvalidUrl(error)) this.#owner.onInvalid(error);
      throw error;
    });
    let url;
    try {
      url = parseClientUrl(text);
      const rewind = parameterOf(url.url, "oncewire_rewind");
      checkRewind(rewind, this.#settings.acknowledge);
    } catch (error) {
      this.#owner.onInvalid(error);
      throw error;
    }
    // A slow answer must not replace a newer one.
    if (call < this.#calls.latest) return url;
    this.#calls.latest = call;
    this.#latest = url;
    if (!this.#session.current) return url;
    if (this.#session.isForeign(url)) {
      this.#owner.onForeign();
    } else {
      this.#session.move(url);
      this.#renewal.offer(url);
    }
    return url;
  }
}
