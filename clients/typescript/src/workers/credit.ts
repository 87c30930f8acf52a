/**
 * The number of jobs that a worker asks for.
 *
 * A lease runs while its job is on the way, and an ack waits behind all jobs
 * that were granted before it. On a slow link, a worker that kept its whole
 * credit would lose each lease, and be sent the same jobs again. So it takes no
 * jobs from a late renewal until the link is clear, and then starts again with
 * one at a time.
 */

/** The gateway's limit for a worker's credit. */
export const CREDIT_MAX = 1_000;

/** A renewal is late once it has taken this share of its lease. */
export const LATE_SHARE = 1 / 4;

/**
 * A job is prompt if it arrives within this share of its lease. Each one lets
 * another follow, which can double the delay before that is noticed.
 */
const PROMPT_SHARE = LATE_SHARE / 2;

/**
 * The time, in leases, after which a job is long. It grows each time that one
 * more job proves too much for the link. It has a limit, because an application
 * may settle nothing until it has more jobs.
 */
const LONG_SHARE_MIN = LATE_SHARE;
const LONG_SHARE_MAX = 16;
const LONG_SHARE_GROWTH = 4;

export class Credit {
  /** The part that the application can't use at present. See `overrun.ts`. */
  withheld = 0;
  /** What the application has asked for. */
  readonly #max: number;
  /** The limit on the jobs that are on the way, or are not long yet. */
  #window: number;
  #longShare = LONG_SHARE_MIN;
  /**
   * Set during a pause. It changes to `behindJobs` when a job arrives in the
   * pause, which shows that jobs were queued on the link. `resume` then shrinks
   * the window.
   */
  #pause: "begun" | "behindJobs" | undefined;

  constructor(max: number) {
    this.#max = max;
    this.#window = max;
  }

  /**
   * Returns the credit to ask for, or nothing during a pause. Long jobs don't
   * load the link, so they don't count against the window.
   */
  value(
    countJobsFrom: (unhinderedShare: number) => number,
  ): number | undefined {
    if (this.#pause) return undefined;
    const usable = Math.max(this.#max - this.withheld, 0);
    if (this.#window >= usable) return usable;
    const longJobs = countJobsFrom(this.#longShare);
    return Math.min(this.#window + longJobs, usable);
  }

  pause(): void {
    this.#pause ??= "begun";
  }

  /** Notes that all jobs from before the pause have arrived. */
  resume(): void {
    const wasBehindJobs = this.#pause === "behindJobs";
    this.#pause = undefined;
    if (!wasBehindJobs) return;
    if (this.#window === 1) {
      const grown = this.#longShare * LONG_SHARE_GROWTH;
      this.#longShare = Math.min(grown, LONG_SHARE_MAX);
    }
    this.#window = 1;
  }

  /** Notes that a job has arrived, with at most this share of its lease gone. */
  onJob(spentShare: number): void {
    if (this.#pause) {
      this.#pause = "behindJobs";
    } else if (spentShare < PROMPT_SHARE) {
      this.#window++;
      this.#longShare = LONG_SHARE_MIN;
    }
  }
}
