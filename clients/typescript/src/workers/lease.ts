/** A job, and the lease that keeps it from going to other workers. */
import { checkOptions } from "../base/arguments.js";
import { deferred, ignore, within } from "../base/async.js";
import type { Moment } from "../base/clock.js";
import {
  ClosedError,
  OutcomeUnknownError,
  RefusedError,
} from "../base/errors.js";
import { abortWith, fromUtf8, toUtf8 } from "../base/host.js";
import type { Envelope } from "../groups/inbox.js";
import type { Request } from "../requests/request.js";
import type { Requests } from "../requests/requests.js";
import type { MessageFrame, Settlement } from "../wire/frames.js";
import { LeaseTiming } from "./lease_timing.js";

const REASON_BYTES_MAX = 1_024;

/** How long running jobs may go on once their worker is told to stop. */
export const GRACE_SECONDS = 25;

/**
 * How long a worker that stops waits for a cancelled handler, or for the
 * gateway. Twice this and the default grace time fit into the 30 s after which
 * Kubernetes kills a process.
 */
export const STOP_MS = 2_000;

/** A job that is abandoned as the process exits waits this long. */
const EXIT_SECONDS = 1;

/**
 * A lease looks at the clocks at least this often, because timers stand still
 * while the machine sleeps. That also shows if the event loop is blocked.
 */
const TICK_MS = 250;

const UNRENEWED = "the lease may have run out before it could be renewed";

const MISSED =
  "lost its lease before it began; if that keeps happening on a slow link, raise ackWaitSeconds";

const OVERDUE = "the job has run for longer than renewForSeconds";

const OVERRUN =
  "still runs although its lease has ended; no job takes its place until it returns";

const BLOCKED = "the event loop was blocked";

const ABANDONED =
  "the job was abandoned when its stream failed; to keep the attempt, release it inside the stream's source";

/** The options of {@link Job.deadLetter}. */
export interface DeadLetterOptions {
  /**
   * Why the job failed, as a text or a caught error. Operators see the last
   * reason with the job. The reason is cut to 1,024 bytes.
   */
  reason?: unknown;
}

/** The options of {@link Job.abandon}. */
export interface AbandonOptions extends DeadLetterOptions {
  /**
   * How many seconds the gateway waits before it delivers the job again. The
   * default comes from the job queue's `backoffSeconds`.
   */
  delaySeconds?: number;
}

/** The options of {@link Job.release}. */
export interface ReleaseOptions extends DeadLetterOptions {
  /**
   * How many seconds the gateway waits before it delivers the job again, up to
   * 43,200 (12 hours). The default is 1.
   */
  delaySeconds?: number;
}

/**
 * A message from a job queue (subscription). This client holds a *lease* on the
 * job: a time-limited lock that keeps other workers from getting the job.
 *
 * To *settle* the job, which means to report its outcome, call one of its four
 * methods, or use a transaction. The methods reject with the code `Stale` if
 * the lease has ended, or if the session was lost before the gateway executed
 * the call.
 *
 * In a loop over `subscribe`, the client stops extending the lease after any
 * attempt to settle the job. A handler of `work` keeps its job if the gateway
 * refuses the call with another code than `Stale`.
 *
 * @example
 * ```ts
 * await client.work("pings", async (job) => {
 *   const url = job.data.text;
 *   if (!url) return job.deadLetter({ reason: "no URL" });
 *   const response = await fetch(url, { signal: job.signal });
 *   if (response.status === 429) return job.release({ delaySeconds: 30 });
 *   if (!response.ok) return job.abandon({ reason: response.statusText });
 *   await job.complete();
 * });
 * ```
 */
export interface Job<Json = any> extends Envelope<Json> {
  /** The name of the job queue (subscription). */
  readonly subscription: string;
  /** The number of this attempt, from 1. A `release` does not increase it. */
  readonly attempt: number;
  /**
   * An idempotency key, which is the same in every attempt at this job. Save
   * the key together with effects outside Oncewire, such as a payment, so that
   * you can make them happen only once.
   */
  readonly key: string;
  /**
   * The message's position in the hub's log, as `EPOCH.REVISION.PART`. Pass it
   * as `rewind` to get the group's later messages. It is absent if the job is a
   * replayed dead letter, or is from an earlier epoch of the log, such as
   * before a backup was restored.
   */
  readonly position?: string;
  /**
   * Is aborted when your code should stop working on the job. Pass this signal
   * to slow calls such as `fetch`. The client aborts it in these cases:
   *
   * - The lease has ended.
   * - The lease may have run out while the gateway did not answer.
   * - The worker is stopping, and its grace time is over.
   */
  readonly signal: AbortSignal;
  /** Marks the job as done, so that no worker gets it again. */
  complete(): Promise<void>;
  /**
   * Reports that this attempt has failed, so that the gateway retries the job
   * later. After its last attempt, the job becomes a dead letter.
   */
  abandon(options?: AbandonOptions): Promise<void>;
  /**
   * Gives the job back without using up an attempt, for example when a service
   * that you call answers 429 (Too Many Requests). A job that you keep
   * releasing comes back until it is older than the queue's `retentionSeconds`.
   */
  release(options?: ReleaseOptions): Promise<void>;
  /**
   * Makes the job a *dead letter*, which the gateway does not retry. The job
   * stays in its queue, where an operator can inspect, replay or purge it.
   */
  deadLetter(options?: DeadLetterOptions): Promise<void>;
}

export type Delivery = NonNullable<MessageFrame["delivery"]>;

interface LeaseOwner {
  onError(error: unknown): void;
  onEnd(): void;
  /** Called repeatedly once a renewal has had no answer for `lateMs`. */
  onLate(lateMs: number): void;
  onRenewed(): void;
}

/**
 * ```text
 *            begin             settleBy
 * waiting ---------> running ------------> settling
 *    |                  ^                   |    ^
 *    |                  '-------------------'    |
 *    |              refused in a handler         |
 *    '-------------------------------------------'
 *                     settleBy
 * ```
 *
 * The lease is renewed in those three states, because a settlement may have to wait.
 * It leaves them for one of these:
 *
 * - `ended`: its settlement has an answer, the gateway has taken it away, or
 *   the loop or the client has stopped.
 * - `overdue`: the job has run for `renewForSeconds`.
 * - `streamAborted`: the job's stream was aborted, which abandons the job.
 *
 * The application can still try to settle the job then, but that changes no state.
 */
type State =
  "waiting" | "running" | "settling" | "ended" | "overdue" | "streamAborted";

/**
 * Who has to settle a job that has begun. When a handler returns, its job passes
 * to `work`.
 */
type Holder = "loop" | "handler" | "work";

export class Lease {
  readonly job: Job;
  readonly timing: LeaseTiming;
  /** Absent if the job has not begun. */
  holder: Holder | undefined;
  #state: State = "waiting";
  readonly #delivery: Delivery;
  readonly #requests: Requests;
  readonly #owner: LeaseOwner;
  readonly #abort = new AbortController();
  readonly #cancelled = deferred();
  readonly #ended = deferred();
  #finished = deferred();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #nextAnswer = deferred();
  #graceSeconds = 0;
  #renewForMs = Infinity;
  #renewUntil = 0;
  /** The answer to the latest settlement, unless a handler has got a refusal. */
  #settlement: Promise<void> | undefined;
  #isGivenBack = false;
  #hasReported = false;
  #hasReason = false;

  constructor(
    envelope: Envelope,
    delivery: Delivery,
    grantedAfter: Moment,
    requests: Requests,
    owner: LeaseOwner,
  ) {
    this.#delivery = delivery;
    this.timing = new LeaseTiming(delivery.waitSeconds * 1_000, grantedAfter);
    this.#requests = requests;
    this.#owner = owner;
    const settle = async (
      outcome: Settlement["outcome"],
      options?: AbandonOptions,
    ) => {
      const request = requests.submit(
        { type: "settle", ...this.settlement(outcome, options) },
        { isUrgent: true },
      );
      await this.settleBy(request, outcome);
    };
    this.job = {
      ...envelope,
      subscription: delivery.subscription,
      attempt: delivery.attempt,
      // The last segment of a delivery id names the lease.
      key: delivery.id.slice(0, delivery.id.lastIndexOf(".")),
      position: delivery.position,
      signal: this.#abort.signal,
      complete: () => settle("complete"),
      abandon: (options) => settle("abandon", options),
      release: (options) => settle("release", options),
      deadLetter: (options) => settle("deadLetter", options),
    };
  }

  /** The properties that name this lease in a request. */
  get names(): Pick<Settlement, "subscription" | "delivery"> {
    return {
      subscription: this.#delivery.subscription,
      delivery: this.#delivery.id,
    };
  }

  /** True until the job is being settled, or the lease is no longer renewed. */
  get isOpen(): boolean {
    return this.#state === "waiting" || this.#state === "running";
  }

  get isOverdue(): boolean {
    return this.#state === "overdue";
  }

  /**
   * True if the job must not begin before a renewal, because another worker may
   * have it, or may get it soon.
   */
  get isInDoubt(): boolean {
    return this.isOpen && !this.timing.hasTimeToBegin;
  }

  /** What is left of `renewForSeconds`. */
  get msUntilLimit(): number {
    return Math.max(this.#renewUntil - performance.now(), 0);
  }

  /** True if it was settled, other than as complete, before any cancellation. */
  get isGivenBack(): boolean {
    return this.#isGivenBack;
  }

  /** Resolves when `isOpen` becomes false. */
  get finished(): Promise<void> {
    return this.#finished.promise;
  }

  /** Resolves when the lease is no longer renewed. */
  get ended(): Promise<void> {
    return this.#ended.promise;
  }

  settlement(
    outcome: Settlement["outcome"],
    options: AbandonOptions = {},
  ): Settlement {
    if (outcome === "deadLetter") {
      checkOptions(options as DeadLetterOptions, ["reason"]);
    }
    checkOptions(options, ["reason", "delaySeconds"]);
    const { reason } = options;
    let { delaySeconds } = options;
    // The gateway takes whole seconds, and a backoff with jitter has fractions.
    if (typeof delaySeconds === "number" && delaySeconds > 0) {
      delaySeconds = Math.ceil(delaySeconds);
    }
    return { ...this.names, outcome, delaySeconds, reason: reasonText(reason) };
  }

  /** Starts renewing. */
  keep(renewForSeconds: number): void {
    this.#renewForMs = renewForSeconds * 1_000;
    this.#renewUntil = performance.now() + this.#renewForMs;
    // `renewForSeconds` does not limit a renewal that is due on arrival.
    if (this.timing.msUntilRenewal <= 0) void this.renew();
    this.#tick();
  }

  /**
   * Starts a renewal, unless one is under way. Resolves when one is answered,
   * or the job is no longer open.
   */
  renew(): Promise<void> {
    if (!this.timing.isRenewing) void this.#addRenewal();
    return Promise.race([this.#nextAnswer.promise, this.finished]);
  }

  /** Gives the job out. The time for which it has waited does not count. */
  begin(holder: Holder, graceSeconds: number): void {
    this.#state = "running";
    this.holder = holder;
    this.#graceSeconds = graceSeconds;
    this.#renewUntil = performance.now() + this.#renewForMs;
  }

  /** Follows the request that settles this lease. */
  settleBy(request: Request, outcome: Settlement["outcome"]): Promise<void> {
    if (outcome !== "complete" && !this.job.signal.aborted) {
      this.#isGivenBack = true;
    }
    if (this.isOpen) this.#state = "settling";
    this.#finished.resolve();
    this.#settlement = request.result.promise.then(
      () => this.end(),
      (error) => {
        this.#onSettlementFailed(error);
        throw error;
      },
    );
    return this.#settlement;
  }

  /**
   * Tells the gateway why the attempt fails, if that will end without a
   * settlement to say so: with its stream, or by running out. A renewal carries
   * the reason, which only operators see. Later reasons are consequences.
   */
  leaveReason(reason: unknown): void {
    if (!this.isOpen || this.#hasReason) return;
    this.#hasReason = true;
    this.#submitRenewal(reason);
  }

  /** Follows the opening of a stream, whose end settles this lease. */
  streamBy(opening: Promise<{ closed: Promise<void> }>): void {
    opening.then(
      ({ closed }) =>
        closed.then(
          () => this.end(),
          (error) => {
            if (error.code === "UserError") this.#stopRenewing("streamAborted");
            this.end(error);
          },
        ),
      (error) => {
        // After any other refusal, the job can still be settled.
        if (isStale(error) || error.code === "Cancelled") this.end(error);
      },
    );
  }

  /**
   * Abandons a job that has begun, and releases any other, unless it is being
   * settled. It never rejects.
   */
  async giveBack(delaySeconds = 0): Promise<void> {
    if (this.#settlement) return this.#settlement.then(ignore, ignore);
    const settling = this.holder
      ? this.job.abandon({ delaySeconds, reason: stoppedError() })
      : this.job.release({ delaySeconds });
    await settling.catch(ignore);
  }

  /**
   * Frees the credit of an overdue job whose handler has stopped. The gateway
   * refuses that if the lease has already run out.
   */
  abandonIfOverdue(): void {
    if (!this.isOverdue || this.#settlement) return;
    this.job.abandon({ reason: OVERDUE }).catch(ignore);
  }

  /**
   * Waits for the answer to the job's settlement. Without a gateway none comes,
   * so it waits only briefly once the job is cancelled.
   */
  async settled(): Promise<void> {
    await Promise.race([this.ended, this.#cancelled.promise]);
    await within(STOP_MS, this.ended);
  }

  /**
   * Gives the job a grace time, by default its worker's, and then cancels it.
   * Resolves shortly after that at the latest.
   */
  async windDown(graceSeconds = this.#graceSeconds): Promise<void> {
    const over = Promise.race([this.ended, this.#cancelled.promise]);
    await within(graceSeconds * 1_000, over);
    if (this.#isRenewed) this.cancel(stoppedError());
    await this.settled();
  }

  /** Emits the job's first error, of which later ones are consequences. */
  report(error: unknown): void {
    if (!this.#hasReported) this.#owner.onError(error);
    this.#hasReported = true;
  }

  /** Emits that the job's code has outlived this lease. */
  reportOverrun(): void {
    const { key, subscription } = this.job;
    const message = `job ${key} of ${subscription} ${OVERRUN}`;
    this.#owner.onError(new RefusedError("Stale", message));
  }

  /** Tells the application to stop working on the job. */
  cancel(reason: unknown): void {
    abortWith(this.#abort, reason);
    this.#cancelled.resolve();
  }

  /**
   * Stops renewing. The lease is remembered while it may last, so that the
   * client can abandon it when it closes.
   */
  letRunOut(): void {
    if (!this.#isRenewed) return;
    this.#stopRenewing("ended");
    this.#timer = setTimeout(
      () => this.end(),
      Math.min(this.timing.lengthMs, 2 ** 31 - 1),
    );
  }

  /** Stops renewing. With a reason, it also cancels the job. */
  end(reason?: unknown): void {
    if (this.#isRenewed) this.#stopRenewing("ended");
    clearTimeout(this.#timer);
    this.#owner.onEnd();
    this.#explain(reason);
    if (reason) this.cancel(reason);
  }

  get #isRenewed(): boolean {
    return this.isOpen || this.#state === "settling";
  }

  #onSettlementFailed(error: unknown): void {
    const isRefused = error instanceof RefusedError && !isStale(error);
    if (isRefused) this.#isGivenBack = false;
    if (isRefused && this.holder === "handler" && this.#isRenewed) {
      this.#state = "running";
      this.#settlement = undefined;
      this.#finished = deferred();
      return;
    }
    this.#explain(error);
    if (this.#isRenewed && isStale(error)) this.end(error);
    else this.end();
  }

  #stopRenewing(state: State): void {
    this.#measureBlock();
    this.#state = state;
    clearTimeout(this.#timer);
    this.#finished.resolve();
    this.#ended.resolve();
  }

  /**
   * Adds the cause to a `Stale` that follows a failed stream or a blocked event
   * loop.
   */
  #explain(error: unknown): void {
    if (!isStale(error)) return;
    if (this.#state === "streamAborted") return addCause(error, ABANDONED);
    const { waitSeconds } = this.#delivery;
    this.#measureBlock();
    const { blockedMs, lengthMs } = this.timing;
    // A shorter block leaves time for the next renewal.
    if (blockedMs < lengthMs / 2) return;
    if (error.message.includes(BLOCKED)) return;
    const seconds = blockedMs / 1_000;
    addCause(
      error,
      `${BLOCKED} for ${seconds.toFixed(1)} s, so the lease of ${waitSeconds} s could not be renewed; move that work to a worker thread, or raise ackWaitSeconds`,
    );
    this.report(error);
  }

  #measureBlock(): void {
    if (this.#isRenewed) this.timing.onTick();
  }

  #tick(): void {
    if (!this.#isRenewed) return;
    const { timing } = this;
    timing.onTick();
    const renewalMs = timing.msUntilRenewal;
    const endMs = timing.msUntilEnd;
    const limitMs = this.msUntilLimit;
    if (limitMs === 0 && this.#state === "running") return this.#onOverdue();
    const delays = [TICK_MS, renewalMs, endMs, limitMs].filter((ms) => ms > 0);
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#tick(), Math.min(...delays));
    if (endMs <= 0) this.#onTimeUp();
    if (renewalMs <= 0 && timing.mayAddRenewal) this.#onRenewalDue();
    if (timing.isRenewalLate) this.#owner.onLate(timing.lateMs);
  }

  /** Renewals go on, because the lease may have lasted, and the job still runs. */
  #onTimeUp(): void {
    if (this.#state !== "running" || this.timing.mayBeExtended) return;
    if (this.job.signal.aborted) return;
    const error = new RefusedError("Stale", UNRENEWED);
    this.#explain(error);
    this.cancel(error);
  }

  #onRenewalDue(): void {
    if (performance.now() < this.#renewUntil) {
      void this.#addRenewal();
    } else if (!this.holder) {
      // No handler has started this job, because an earlier one hangs. Give it
      // back, so that it loses no attempt.
      void this.giveBack();
    } else {
      this.#onOverdue();
    }
  }

  #onOverdue(): void {
    this.leaveReason(OVERDUE);
    this.#stopRenewing("overdue");
    this.end(new RefusedError("Stale", OVERDUE));
  }

  #submitRenewal(reason?: unknown): Request {
    return this.#requests.submit(
      { type: "settle", ...this.settlement("renew", { reason }) },
      { isUrgent: true, scope: "process" },
    );
  }

  async #addRenewal(): Promise<void> {
    this.timing.onRenewalAdded();
    await this.#sendRenewal();
    this.timing.onRenewalAnswered();
    this.#nextAnswer.resolve();
    this.#nextAnswer = deferred();
  }

  async #sendRenewal(): Promise<void> {
    while (this.#isRenewed) {
      try {
        const request = this.#submitRenewal();
        this.timing.latestRenewal = request;
        await request.result.promise;
        this.timing.onRenewed(request.sentAt!);
        return this.#owner.onRenewed();
      } catch (error) {
        // A lease outlives its session. A renewal that follows the job's own
        // settlement is refused, which means nothing.
        if (error instanceof OutcomeUnknownError) continue;
        if (!this.#settlement) this.#onRenewalRefused(error);
        return;
      }
    }
  }

  #onRenewalRefused(error: unknown): void {
    // No handler sees such a job, which may become a dead letter this way.
    const isMissed = this.#state === "waiting" && isStale(error);
    this.end(error);
    if (!isMissed) return;
    const { key, subscription } = this.job;
    const message = `job ${key} of ${subscription} ${MISSED}`;
    this.report(new RefusedError("Stale", message));
  }
}

/**
 * Gives jobs their grace time, and then cancels them. Returns false if
 * `stopped` has not resolved shortly after that.
 */
export async function drain(
  leases: Iterable<Lease>,
  stopped: Promise<unknown>,
  graceSeconds: number,
): Promise<boolean> {
  const hasStopped = stopped.then(() => true);
  if (await within(graceSeconds * 1_000, hasStopped)) return true;
  for (const lease of leases) lease.cancel(stoppedError());
  return (await within(STOP_MS, hasStopped)) ?? false;
}

/** Gives jobs back although they still run, because the process is about to exit. */
export function abandonAtExit(leases: Iterable<Lease>): Promise<unknown> {
  const settled = [...leases].map((lease) => lease.giveBack(EXIT_SECONDS));
  return within(STOP_MS, Promise.all(settled));
}

/** Throws a `TypeError` unless `seconds` can be a grace time. */
export function checkGrace(seconds: number): void {
  if (typeof seconds !== "number" || !(seconds >= 0)) {
    throw new TypeError("graceSeconds must be a number, 0 or more");
  }
}

function stoppedError(): Error {
  return new ClosedError("the worker has stopped");
}

/**
 * Changes the error itself, which also reaches the application through streams
 * and transactions.
 */
function addCause(error: Error, cause: string): void {
  const { message } = error;
  if (message.includes(cause)) return;
  error.message = `${message} (${cause})`;
  error.stack = error.stack?.replace(message, error.message);
}

function isStale(error: unknown): error is RefusedError {
  return error instanceof RefusedError && error.code === "Stale";
}

/**
 * Cuts a reason between two characters, because the gateway would refuse the
 * whole settlement for a longer one.
 */
function reasonText(reason: unknown): string | undefined {
  if (reason === undefined) return undefined;
  const bytes = toUtf8(String(reason).slice(0, REASON_BYTES_MAX));
  let end = REASON_BYTES_MAX;
  // A byte of the form 10xxxxxx continues a character.
  while ((bytes[end] ?? 0) >> 6 === 0b10) end--;
  return fromUtf8(bytes.subarray(0, end));
}
