/** Gives jobs to the application's own loop, and ends that on a signal. */
import { stopOnSignals } from "#signals";

import { cancellable, deferred, within } from "../base/async.js";
import { ASYNC_ITERATOR } from "../base/host.js";
import type { Stoppable } from "../base/signals.js";
import { CREDIT_MAX } from "./credit.js";
import {
  abandonAtExit,
  drain,
  GRACE_SECONDS,
  type Job,
  type Lease,
  STOP_MS,
} from "./lease.js";
import { Overrun } from "./overrun.js";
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
  /** Resolves when the loop next asks for a job, or the worker stops. */
  #returned = deferred();
  #iterations = 0;
  #isStopping = false;
  #signals = 0;

  constructor(worker: Worker) {
    this.#worker = worker;
    this.ended = this.#waitForEnd();
  }

  async *jobs(signal: AbortSignal): AsyncGenerator<Job, void> {
    const begin = (lease: Lease) => lease.begin("loop", GRACE_SECONDS);
    let last: Lease | undefined;
    this.#iterations++;
    try {
      for (;;) {
        this.#returned.resolve();
        const lease = await this.#worker.next(begin, signal);
        last = lease;
        if (!lease) return;
        this.#running.add(lease);
        void lease.ended.then(() => this.#running.delete(lease));
        void this.#watch(lease);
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

  /** A loop that hangs in one job can begin no other, whatever its credit. */
  async #watch(lease: Lease): Promise<void> {
    this.#returned = deferred();
    const returned = this.#returned.promise;
    await Promise.race([returned, lease.ended]);
    // With several iterations at once, the others can use the credit.
    if (!lease.isOverdue || this.#iterations > 1) return;
    const overrun = new Overrun(lease, returned);
    void overrun.withhold(this.#worker, CREDIT_MAX);
    void overrun.report();
  }

  async #waitForEnd(): Promise<void> {
    await this.#worker.stopped;
    this.#isStopping = true;
    this.#returned.resolve();
    await within(STOP_MS, this.#worker.close());
    await Promise.all([...this.#running].map((lease) => lease.ended));
  }
}
