/**
 * A semaphore that limits a hub's requests, and so its connections: `fetch` opens
 * one for each request that finds none idle.
 *
 * A waiting call uses up its time only while the gateway is silent. Suppose that
 * a call waits from second 0, and the gateway answers others until second 60.
 * Those 60 seconds are excused, and the call then waits for as long as it could
 * have at first.
 */
import { deferred, within } from "../base/async.js";
import { isWorkerd } from "./workerd.js";

const SLOTS_MAX = 100;

export interface Slot {
  /** How much of the wait doesn't count against the call's time. */
  excusedMs: number;
  /** What the wait has left of the call's time. */
  leftMs: number;
}

/** A call that has not waited. */
export const AT_ONCE: Slot = { excusedMs: 0, leftMs: Infinity };

export class Slots {
  /** workerd limits connections itself. */
  #free = isWorkerd() ? Infinity : SLOTS_MAX;
  #answeredAt = -Infinity;
  /** Each function hands a slot to a waiting call. */
  readonly #waiting = new Set<() => void>();
  /** A new iterator would step over all deleted entries again. */
  readonly #oldest = this.#waiting.values();

  /**
   * Returns `undefined` if the call's time, which ends at `endsAt`, has passed or
   * `signal` is aborted. Otherwise, the caller must call `release`.
   */
  async take(
    endsAt: number,
    signal: AbortSignal | undefined,
  ): Promise<Slot | undefined> {
    if (this.#free > 0) {
      this.#free--;
      return AT_ONCE;
    }
    const since = performance.now();
    const woken = deferred();
    const grant = () => woken.resolve();
    const onAbort = () => woken.resolve();
    this.#waiting.add(grant);
    signal?.addEventListener("abort", onAbort);
    try {
      for (;;) {
        const excusedMs = Math.max(this.#answeredAt - since, 0);
        const leftMs = endsAt + excusedMs - performance.now();
        if (leftMs <= 0 || signal?.aborted) break;
        if (!this.#waiting.has(grant)) return { excusedMs, leftMs };
        await within(leftMs, woken.promise);
      }
    } finally {
      signal?.removeEventListener("abort", onAbort);
    }
    const hasSlot = !this.#waiting.delete(grant);
    if (hasSlot) this.release(false);
    return undefined;
  }

  release(isAnswered: boolean): void {
    if (isAnswered) this.#answeredAt = performance.now();
    if (this.#waiting.size === 0) {
      this.#free++;
      return;
    }
    const grant = this.#oldest.next().value!;
    this.#waiting.delete(grant);
    grant();
  }
}
