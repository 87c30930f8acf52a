/**
 * Decides when to attempt a renewal: when the token is due, when a page wakes,
 * and when new rights are looked for. One attempt runs at a time.
 */
import { backoff, type Deferred, deferred } from "../base/async.js";
import { msSince } from "../base/clock.js";
import type { ClientUrl } from "./client_url.js";

/** The least time from one check for new rights to the next, unless that is prompt. */
export const CHECK_INTERVAL_MS = 5_000;

/** A token bucket limits the prompt checks, for which a user is waiting. */
const PROMPT = { burst: 20, intervalMs: 500 };

/** Timers stand still while a machine sleeps, so none is set for longer. */
const TIMER_MS_MAX = 5_000;

/** The delays between the attempts at a renewal that is due. */
const RETRY_MS = { first: 400, max: 60_000 };

/**
 * After an outage, all clients return at once. Each puts off what has become
 * due meanwhile by a random time up to this.
 */
const OUTAGE_SPREAD_MS = 20_000;

/** A page gets these when it is shown again, and when it is thawed. */
const PAGE_EVENTS = ["visibilitychange", "resume"];

export interface ScheduleOwner {
  /** True while the session has a socket whose token is settled. */
  isReady(): boolean;
  /** False if the session's rights can't change. */
  canRenew(): boolean;
  /** The id that the next request will get. */
  nextRequestId(): number;
  /** Makes an attempt. Resolves to false if it has failed, and never rejects. */
  attempt(): Promise<boolean>;
}

export class RenewalSchedule {
  readonly #owner: ScheduleOwner;
  /** The URL whose token the session has. */
  #url: ClientUrl | undefined;
  /** True if the page has woken without a socket, and has yet to check. */
  #hasWoken = false;
  /** The attempts in a row that have failed, or left a renewal due. */
  #failures = 0;
  /** These three times are those of `performance.now`. */
  #retryAt = 0;
  #checkAt = 0;
  #promptAt = -Infinity;
  /** A check that has yet to begin. */
  #check: Deferred<boolean> | undefined;
  #isPrompt = false;
  /** The latest attempt, which began after the requests below `nextId`. */
  #attempt: { nextId: number; succeeded: Promise<boolean> } | undefined;
  #isAttempting = false;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(owner: ScheduleOwner) {
    this.#owner = owner;
  }

  get isAttempting(): boolean {
    return this.#isAttempting;
  }

  /**
   * True if any new token is wanted. After a failure, its `renewed` tells the
   * application that all is well again.
   */
  get wantsToken(): boolean {
    return this.#untilDue() <= 0 || this.#failures > 0;
  }

  start(): void {
    globalThis.addEventListener?.("online", this.#onWake);
    for (const event of PAGE_EVENTS) {
      globalThis.document?.addEventListener?.(event, this.#onWake);
    }
  }

  stop(): void {
    globalThis.removeEventListener?.("online", this.#onWake);
    for (const event of PAGE_EVENTS) {
      globalThis.document?.removeEventListener?.(event, this.#onWake);
    }
    clearTimeout(this.#timer);
  }

  /** See `Renewal.check`. */
  check(id: number, isPrompt = false): Promise<boolean> {
    const attempt = this.#attempt;
    if (attempt && id < attempt.nextId) return attempt.succeeded;
    this.#check ??= deferred();
    this.#isPrompt ||= isPrompt;
    const { promise } = this.#check;
    this.#schedule();
    return promise;
  }

  /** A socket is ready, and the session has the token of `url`. */
  onReady(url: ClientUrl, followsOutage: boolean): void {
    if (url !== this.#url) {
      this.#failures = 0;
      this.#retryAt = 0;
    }
    this.#url = url;
    if (followsOutage) this.#putOff();
    this.#schedule();
  }

  readonly #onWake = (): void => {
    if (globalThis.document?.hidden) return;
    if (this.#owner.isReady()) void this.check(Infinity);
    else this.#hasWoken = true;
  };

  /** Leaves at least half of the token's remaining life for its renewal. */
  #putOff(): void {
    const { lifeMs, readAt } = this.#url!;
    const remainingMs = lifeMs - msSince(readAt);
    const delay = Math.min(OUTAGE_SPREAD_MS, remainingMs / 2) * Math.random();
    this.#retryAt = Math.max(this.#retryAt, performance.now() + delay);
  }

  /** Begins an attempt if it is time for one, and otherwise sets the timer. */
  #schedule(): void {
    clearTimeout(this.#timer);
    if (!this.#owner.isReady() || this.#isAttempting) return;
    if (!this.#owner.canRenew()) {
      this.#check?.resolve(true);
      this.#check = undefined;
      this.#isPrompt = false;
      return;
    }
    const now = performance.now();
    const untilWanted = this.#hasWoken ? 0 : this.#untilDue();
    const untilRenewal = Math.max(untilWanted, this.#retryAt - now);
    const checkAt = this.#isPrompt ? this.#promptAt : this.#checkAt;
    const untilCheck = this.#check ? checkAt - now : Infinity;
    const delay = Math.min(untilRenewal, untilCheck, TIMER_MS_MAX);
    if (delay > 0) this.#timer = setTimeout(() => this.#schedule(), delay);
    else void this.#makeAttempt();
  }

  #untilDue(): number {
    const { dueMs, readAt } = this.#url!;
    return dueMs - msSince(readAt);
  }

  #chargeCheck(): void {
    const now = performance.now();
    this.#checkAt = now + CHECK_INTERVAL_MS;
    if (!this.#isPrompt) return;
    this.#isPrompt = false;
    const ifFull = now - (PROMPT.burst - 1) * PROMPT.intervalMs;
    this.#promptAt = Math.max(this.#promptAt, ifFull) + PROMPT.intervalMs;
  }

  async #makeAttempt(): Promise<void> {
    if (this.#check) this.#chargeCheck();
    const outcome = this.#check ?? deferred<boolean>();
    this.#check = undefined;
    this.#hasWoken = false;
    this.#attempt = {
      nextId: this.#owner.nextRequestId(),
      succeeded: outcome.promise,
    };
    this.#isAttempting = true;
    const hasSucceeded = await this.#owner.attempt();
    this.#isAttempting = false;

    // A token that was cached is due again at once.
    const isDue = this.#untilDue() <= 0;
    if (isDue || !hasSucceeded) {
      this.#retryAt = performance.now() + backoff(this.#failures++, RETRY_MS);
    }
    if (!isDue && !hasSucceeded) this.#check ??= deferred();
    outcome.resolve(hasSucceeded);
    this.#schedule();
  }
}
