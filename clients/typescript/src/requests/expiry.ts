/**
 * The time to live of a publish that is still in the client's queue.
 *
 * A publish is first sent with the time that is left, such as 6 of 10 seconds.
 * After a resume, it is sent again unchanged, with those 6 seconds. Only a
 * resend in a new session subtracts all the time since the call.
 */
import { msSince, now } from "../base/clock.js";

export class Expiry {
  readonly #ttlSeconds: number;
  readonly #start = now();
  readonly #lengthMs: number;
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** `endsAt` is that of an earlier client's countdown. */
  constructor(ttlSeconds: number, endsAt = Infinity) {
    this.#ttlSeconds = ttlSeconds;
    this.#lengthMs = Math.min(ttlSeconds * 1_000, endsAt - this.#start.wall);
  }

  /** By `Date.now`, which is the only clock that outlasts a restart. */
  get endsAt(): number {
    return Date.now() + this.#leftMs;
  }

  /**
   * It is 0 only once the time has run out. It is rounded up, because on the
   * wire 0 means no limit.
   */
  get secondsLeft(): number {
    const seconds = Math.ceil(this.#leftMs / 1_000);
    return Math.max(0, Math.min(seconds, this.#ttlSeconds));
  }

  get #leftMs(): number {
    return this.#lengthMs - msSince(this.#start);
  }

  /** Calls `onEnd` when the time has run out, or later if the machine sleeps. */
  watch(onEnd: () => void): void {
    this.unwatch();
    // A longer timer would run out at once.
    const delay = Math.min(this.#leftMs, 2 ** 31 - 1);
    this.#timer = setTimeout(onEnd, Math.max(0, delay));
  }

  unwatch(): void {
    clearTimeout(this.#timer);
  }
}
