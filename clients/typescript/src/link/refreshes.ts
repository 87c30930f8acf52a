/** The calls of `refreshToken` that wait for a new token. */
import { type Deferred, deferred, within } from "../base/async.js";
import type { Renewal } from "./renewal.js";

/**
 * A failure gets a second try after this time. A revocation can overtake a new
 * token, and many signers make the same token twice within a second.
 */
const RETRY_MS = 1_000;

export class Refreshes {
  readonly #renewal: Renewal;
  readonly #running = new Set<Deferred<void>>();
  /** The refresh that the calls of the current step share. */
  #next: Deferred<void> | undefined;

  constructor(renewal: Renewal) {
    this.#renewal = renewal;
  }

  request(): Promise<void> {
    if (!this.#next) {
      this.#next = deferred();
      void this.#run(this.#next);
    }
    return this.#next.promise;
  }

  /** Rejects all calls, because no socket will get a token. */
  fail(error: Error): void {
    for (const refresh of this.#running) refresh.reject(error);
  }

  async #run(refresh: Deferred<void>): Promise<void> {
    this.#running.add(refresh);
    await Promise.resolve();
    this.#next = undefined;
    const renew = () =>
      Promise.race([this.#renewal.refresh(), refresh.promise]);
    try {
      await renew().catch(async () => {
        await within(RETRY_MS, refresh.promise);
        await renew();
      });
      refresh.resolve();
    } catch (error) {
      refresh.reject(error);
    }
    this.#running.delete(refresh);
  }
}
