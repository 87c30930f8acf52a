/**
 * Deals with code that still runs after its job's lease has ended. The gateway
 * counts only leases, so it would send more jobs than the worker can begin.
 */
import { within } from "../base/async.js";
import type { Lease } from "./lease.js";
import type { Worker } from "./subscriptions.js";

/** Code may run on for this long unnoticed, for example to clean up. */
const TOLERANCE_MS = 1_000;

/** Credit is given up this long before a lease runs out and would free it. */
const HEAD_START_MS = 1_000;

/** Create it when the lease ends. Its times count from then. */
export class Overrun {
  readonly #lease: Lease;
  readonly #returned: Promise<boolean>;

  /** `returned` resolves when the code is ready for another job. */
  constructor(lease: Lease, returned: Promise<unknown>) {
    this.#lease = lease;
    this.#returned = returned.then(() => true);
  }

  /** Takes `credit` from the worker until the code has returned. */
  async withhold(worker: Worker, credit: number): Promise<void> {
    // The gateway counts an overdue lease until it runs out. Giving up its
    // credit much earlier would leave a healthy lane without jobs.
    const heldMs = this.#lease.isOverdue ? this.#lease.timing.lengthMs : 0;
    if (!(await this.#lasts(heldMs - HEAD_START_MS))) return;
    worker.withhold(credit);
    await this.#returned;
    worker.withhold(-credit);
  }

  /** Code that has settled its job is reported only after `renewForSeconds`. */
  async report(): Promise<void> {
    const lease = this.#lease;
    const allowedMs = lease.job.signal.aborted ? 0 : lease.msUntilLimit;
    if (await this.#lasts(allowedMs)) lease.reportOverrun();
  }

  /** Resolves to true if the code still runs this long after `renewForSeconds`. */
  outlastsLimitBy(seconds: number): Promise<boolean> {
    return this.#lasts(this.#lease.msUntilLimit + seconds * 1_000);
  }

  async #lasts(milliseconds: number): Promise<boolean> {
    if (milliseconds === Infinity) return false;
    const waitMs = Math.max(milliseconds, TOLERANCE_MS);
    return !(await within(waitMs, this.#returned));
  }
}
