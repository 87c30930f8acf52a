/**
 * The time to live of a publish, which begins at the call.
 *
 * Until the publish is sent, the client ends it when that time has run out. From
 * then on, only the gateway knows whether it has the message. So each copy
 * carries its age, and the gateway answers a late one with `Duplicate` or
 * `Expired`.
 */
import { msSince, now } from "../base/clock.js";

export class Expiry {
  readonly #ttlSeconds: number;
  readonly #start = now();
  readonly #lengthMs: number;
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** `endsAt` is that of an earlier client. */
  constructor(ttlSeconds: number, endsAt = Infinity) {
    this.#ttlSeconds = ttlSeconds;
    this.#lengthMs = Math.min(ttlSeconds * 1_000, endsAt - this.#start.wall);
  }

  /** By `Date.now`, which is the only clock that outlasts a restart. */
  get endsAt(): number {
    return Date.now() + this.#leftMs;
  }

  /** The whole seconds that have passed, up to the time to live. */
  get ageSeconds(): number {
    return this.#ttlSeconds - Math.max(0, Math.ceil(this.#leftMs / 1_000));
  }

  /** True if the time has run out, and `watch` has yet to say so. */
  get isOverdue(): boolean {
    return this.#timer !== undefined && this.#leftMs <= 0;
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
    this.#timer = undefined;
  }
}
