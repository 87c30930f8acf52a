/**
 * Chooses the URL of each attempt to connect, and decides when to call
 * `getUrl`.
 */
import { backoff, within } from "./async.js";
import {
  type ClientUrl,
  isPage,
  parseClientUrl,
  urlTextOf,
} from "./client_url.js";
import { type Target, URL_IS_LATE } from "./connection.js";
import { withParameters } from "./query.js";
import { resumeUrlOf, type Session, type StoredSession } from "./session.js";
import type { Settings } from "./settings.js";

/**
 * How long `start` waits for `getUrl` before it asks again, as a multiple of
 * `responseTimeoutMs`.
 */
const URL_TIMEOUTS = 6;

/**
 * One in this many failed attempts to resume asks `getUrl` for the address, in
 * case the gateway has moved.
 */
const RESUMES_PER_URL = 5;

export interface UrlsOwner {
  /** True once the client's first session has had a socket. */
  hasStarted(): boolean;
  /**
   * The highest sequence ids that are stored as processed, and that were
   * received.
   */
  sequenceIds(): { storedId: number; receivedId: number };
  /** See `Groups.rewindOfToken`. */
  rewindOfToken(groups: string[], attempt: number): string | undefined;
  /** `getUrl` has returned something that is no client URL. */
  onInvalid(error: unknown): void;
  onError(error: Error): void;
}

export class Urls {
  readonly #settings: Settings;
  readonly #session: Session;
  readonly #owner: UrlsOwner;
  #latest: ClientUrl | undefined;
  /**
   * True if `prefetch` has called `getUrl`, and no attempt has used the result.
   */
  #isPrefetched = false;
  /** True if the current attempt has called `getUrl`. */
  #isFresh = false;
  /**
   * The rewind that the current attempt has added to its URL, and the number of
   * attempts since the session was lost.
   */
  #opening: { rewind?: string; attempts: number } = { attempts: 0 };

  constructor(settings: Settings, session: Session, owner: UrlsOwner) {
    this.#settings = settings;
    this.#session = session;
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
    return this.#isFresh && this.#opening.rewind === undefined;
  }

  /**
   * Calls `getUrl` until it answers, and keeps the result for the first
   * attempt. Rejects when `failed` does.
   */
  async prefetch(failed: Promise<unknown>): Promise<void> {
    const timeoutMs = URL_TIMEOUTS * this.#settings.responseTimeoutMs;
    for (let failures = 0; ; failures++) {
      const asked = this.#fetch().catch((error: Error) => error);
      const outcome = await within(timeoutMs, Promise.race([asked, failed]));
      if (this.#latest) break;
      const error = outcome as Error | undefined;
      this.#owner.onError(error ?? new Error(URL_IS_LATE));
      await within(backoff(failures), failed);
    }
    this.#isPrefetched = true;
  }

  /**
   * Begins an attempt. `failures` counts those since the last socket that
   * worked.
   */
  target(failures: number): Target {
    const { current, codec } = this.#session;
    this.#isFresh = !current || (failures + 1) % RESUMES_PER_URL === 0;
    const url = current ? this.#resumeUrl(current) : this.#openingUrl(failures);
    this.#isPrefetched = false;
    return { url, codec, isResume: current !== undefined };
  }

  /**
   * The current attempt has opened a session. Returns its URL, and the rewind
   * that was added to it.
   */
  onOpened(): { url: ClientUrl; rewind: string | undefined } {
    const { rewind } = this.#opening;
    this.#opening = { attempts: 0 };
    return { url: this.#latest!, rewind };
  }

  async #openingUrl(failures: number): Promise<string> {
    const opening = this.#opening;
    opening.rewind = undefined;
    const prefetched = this.#isPrefetched ? this.#latest : undefined;
    const clientUrl = prefetched ?? (await this.#fetch());
    const { url, groups, isExpired } = clientUrl;
    // A browser hides the gateway's refusal. The token is tried all the same,
    // because the clock may be wrong.
    if (isExpired && failures > 0 && isPage()) {
      const error = new Error("getUrl has returned a token that has expired");
      this.#owner.onError(error);
    }
    this.#session.claim(clientUrl);
    if (this.#owner.hasStarted()) {
      opening.rewind = this.#owner.rewindOfToken(groups, opening.attempts);
      opening.attempts++;
    }
    if (!opening.rewind) return url;
    return withParameters(url, { oncewire_rewind: opening.rewind });
  }

  async #resumeUrl(session: StoredSession): Promise<string> {
    if (this.#isFresh) {
      // A resume needs no token, so the session must not expire while the
      // application's server hangs.
      const moved = this.#fetch().then((url) =>
        this.#session.move(session, url),
      );
      await within(this.#settings.responseTimeoutMs, moved);
    }
    const { storedId, receivedId } = this.#owner.sequenceIds();
    return withParameters(resumeUrlOf(session), {
      oncewire_sequence: storedId,
      // It lets the gateway notice that its log was rolled back. New messages
      // would otherwise be dropped here as redeliveries.
      oncewire_received: receivedId,
      // This client keeps its ack ids, so the retry guard could only mistake a
      // new message for a retry.
      oncewire_guard: "off",
    });
  }

  async #fetch(): Promise<ClientUrl> {
    const text = await urlTextOf(await this.#settings.getUrl());
    try {
      this.#latest = parseClientUrl(text);
    } catch (error) {
      this.#owner.onInvalid(error);
      throw error;
    }
    return this.#latest;
  }
}
