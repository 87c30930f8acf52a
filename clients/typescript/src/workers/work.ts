/** Runs a handler for each job, and stops without costing a job an attempt. */
import { stopOnSignals } from "#signals";

import { checkOptions } from "../base/arguments.js";
import { deferred, within } from "../base/async.js";
import type { Stoppable } from "../base/signals.js";
import {
  abandonAtExit,
  checkGrace,
  drain,
  GRACE_SECONDS,
  type Job,
  type Lease,
  STOP_MS,
} from "./lease.js";
import type {
  SubscribeOptions,
  Subscriptions,
  Worker,
} from "./subscriptions.js";

/** The gateway's limit for a worker's credit. */
const CONCURRENCY_MAX = 1_000;

/**
 * Unless it settles the job itself, the job is completed when it returns. It is
 * abandoned if the handler throws, or `job.signal` was aborted.
 */
export type JobHandler<Json = any> = (job: Job<Json>) => unknown;

export interface WorkOptions extends Omit<SubscribeOptions, "credit"> {
  /** How many handlers run at a time, up to 1,000. Default: 1. */
  concurrency?: number;
  /**
   * How long running jobs may go on once the worker is told to stop. Then
   * `job.signal` is aborted. A second SIGTERM or SIGINT ends this time.
   * Default: 25.
   */
  graceSeconds?: number;
  /**
   * Tells the worker to stop. With it, the worker leaves the process and its
   * signals alone.
   */
  signal?: AbortSignal;
}

/** See `OncewireClient.work`. */
export async function work(
  subscriptions: Subscriptions,
  name: string,
  handler: JobHandler,
  options: WorkOptions,
): Promise<void> {
  checkOptions(options, [
    "concurrency",
    "graceSeconds",
    "signal",
    "renewForSeconds",
    "worker",
  ]);
  const {
    concurrency = 1,
    graceSeconds = GRACE_SECONDS,
    signal,
    ...rest
  } = options;
  checkGrace(graceSeconds);
  if (typeof handler !== "function") {
    throw new TypeError("the handler must be a function that takes a job");
  }
  if (!(concurrency >= 1 && concurrency <= CONCURRENCY_MAX)) {
    throw new TypeError(`concurrency must be from 1 to ${CONCURRENCY_MAX}`);
  }
  if (signal?.aborted) return;

  const worker = subscriptions.addWorker(name, {
    ...rest,
    credit: concurrency,
  });
  const runner = new Runner(worker, handler, graceSeconds);
  const stop = () => void runner.stop();
  signal?.addEventListener("abort", stop);
  const stopListening = signal ? undefined : stopOnSignals(runner);
  try {
    await runner.run(concurrency);
  } finally {
    signal?.removeEventListener("abort", stop);
    stopListening?.();
  }
}

class Runner implements Stoppable {
  readonly cleanupMs = 5_000;
  readonly #worker: Worker;
  readonly #handler: JobHandler;
  readonly #running = new Set<Lease>();
  readonly #stopped = deferred();
  #graceSeconds: number;

  constructor(worker: Worker, handler: JobHandler, graceSeconds: number) {
    this.#worker = worker;
    this.#handler = handler;
    this.#graceSeconds = graceSeconds;
  }

  async run(concurrency: number): Promise<void> {
    const lanes = Array.from({ length: concurrency }, () => this.#runLane());
    const results = await Promise.allSettled(lanes);
    await within(STOP_MS, this.#worker.close());
    this.#stopped.resolve();
    for (const result of results) {
      if (result.status === "rejected") throw result.reason;
    }
  }

  stop(): Promise<boolean> {
    const seconds = this.#graceSeconds;
    this.#graceSeconds = 0;
    void this.#worker.close();
    return drain(this.#running, this.#stopped.promise, seconds);
  }

  abandon(): Promise<unknown> {
    void this.#worker.close();
    return abandonAtExit(this.#running);
  }

  async #runLane(): Promise<void> {
    const begin = async (lease: Lease) => {
      lease.begin("handler", this.#graceSeconds);
      this.#running.add(lease);
      await this.#runJob(lease);
    };
    for (;;) {
      const lease = await this.#worker.next(begin);
      if (!lease) return;
      await lease.settled();
      this.#running.delete(lease);
    }
  }

  /** Calls the handler, and begins to settle the job if that has not. */
  async #runJob(lease: Lease): Promise<void> {
    const { job } = lease;
    const report = (error: unknown) => lease.report(error);
    try {
      lease.isInHandler = true;
      await this.#handler(job);
      if (job.signal.aborted) throw job.signal.reason;
    } catch (reason) {
      if (!isCausedBy(job.signal, reason)) report(reason);
      if (lease.isOpen) job.abandon({ reason }).catch(report);
      return;
    } finally {
      lease.isInHandler = false;
    }
    if (lease.isOpen) job.complete().catch(report);
  }
}

function isCausedBy(signal: AbortSignal, error: any): boolean {
  if (!signal.aborted) return false;
  return error === signal.reason || error?.name === "AbortError";
}
