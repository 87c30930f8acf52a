/** Gives jobs to the application's own loop, and ends that on a signal. */
import { stopOnSignals } from "#signals";

import { cancellable, within } from "../base/async.js";
import { ASYNC_ITERATOR } from "../base/host.js";
import type { Stoppable } from "../base/signals.js";
import {
  abandonAtExit,
  drain,
  GRACE_SECONDS,
  type Job,
  type Lease,
  STOP_MS,
} from "./lease.js";
import type { Subscription, Worker } from "./subscriptions.js";

/** See `OncewireClient.subscribe`. */
export function subscriptionOf(worker: Worker): Subscription {
  const loop = new Loop(worker);
  void loop.ended.then(stopOnSignals(loop));
  return {
    ready: worker.ready,
    close: () => worker.close(),
    [ASYNC_ITERATOR]: () => cancellable((signal) => loop.jobs(signal)),
  };
}

class Loop implements Stoppable {
  /** It is short, because the program may not expect its loop to end at all. */
  readonly cleanupMs = 1_000;
  /** Resolves when the worker has stopped, and its jobs are settled. */
  readonly ended: Promise<void>;
  readonly #worker: Worker;
  readonly #running = new Set<Lease>();
  #isStopping = false;
  #signals = 0;

  constructor(worker: Worker) {
    this.#worker = worker;
    this.ended = this.#waitForEnd();
  }

  async *jobs(signal: AbortSignal): AsyncGenerator<Job, void> {
    const begin = (lease: Lease) => lease.begin("loop", GRACE_SECONDS);
    let last: Lease | undefined;
    try {
      for (;;) {
        const lease = await this.#worker.next(begin, signal);
        last = lease;
        if (!lease) return;
        this.#running.add(lease);
        void lease.ended.then(() => this.#running.delete(lease));
        yield lease.job;
      }
    } finally {
      last?.letRunOut();
      await this.#worker.close();
    }
  }

  async stop(isHandled: boolean): Promise<boolean> {
    const isFirst = ++this.#signals === 1;
    // An application that listens decides itself when its loop stops.
    if (isHandled && (isFirst || !this.#isStopping)) return true;
    void this.#worker.close();
    return drain(this.#running, this.ended, isFirst ? GRACE_SECONDS : 0);
  }

  abandon(): Promise<unknown> {
    void this.#worker.close();
    return abandonAtExit(this.#running);
  }

  async #waitForEnd(): Promise<void> {
    await this.#worker.stopped;
    this.#isStopping = true;
    await within(STOP_MS, this.#worker.close());
    await Promise.all([...this.#running].map((lease) => lease.ended));
  }
}
