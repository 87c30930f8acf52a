/** A job, and the lease that keeps it from going to other workers. */
import { checkOptions } from "./arguments.js";
import { deferred, ignore, within } from "./async.js";
import { ClosedError, OutcomeUnknownError, RefusedError } from "./errors.js";
import type { MessageFrame, Response, Settlement, Upstream } from "./frames.js";
import { abortWith, fromUtf8, toUtf8 } from "./host.js";
import type { Envelope } from "./inbox.js";
import type { Requests } from "./requests.js";

/**
 * A lease is renewed this often within its duration, so that one late renewal
 * does not lose it.
 */
const RENEWALS_PER_LEASE = 3;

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

/** How often leases and workers check that the event loop runs. */
const PULSE_MS = 250;

/** After a block, it may take this long to read what has arrived during it. */
const CATCH_UP_MS = 1_000;

const BLOCKED = "the event loop was blocked";

const ABANDONED =
  "the job was abandoned when its stream failed; to keep the attempt, release it inside the stream's source";

export interface DeadLetterOptions {
  /**
   * Why the job failed: a text, or a caught error. Operators see the last
   * reason with the message. It is cut to 1,024 bytes.
   */
  reason?: unknown;
}

export interface AbandonOptions extends DeadLetterOptions {
  /**
   * The time until the message is delivered again. Default: the subscription's
   * backoff.
   */
  delaySeconds?: number;
}

export interface ReleaseOptions extends DeadLetterOptions {
  /** The time until the message is delivered again, up to 12 hours. Default: 1. */
  delaySeconds?: number;
}

/**
 * A message of a subscription, leased to this client. Settle it with one of its
 * methods, or in a transaction. They reject with the code `Stale` if the lease
 * has ended, or the session was lost before it executed them. In a loop, any
 * attempt to settle ends the renewals. A handler whose settlement is refused for
 * another reason still has the job.
 */
export interface Job<Json = any> extends Envelope<Json> {
  readonly subscription: string;
  /** The number of this attempt, from 1. After a release, it is the same. */
  readonly attempt: number;
  /**
   * The same for every attempt at this message. Store it with effects outside
   * the hub, to make them happen once.
   */
  readonly key: string;
  /**
   * The message's place in the hub's log, as `EPOCH.REVISION.PART`. A rewind
   * from it gives the group's later messages. Absent if the job was replayed, or
   * is from an earlier epoch.
   */
  readonly position?: string;
  /**
   * Aborted when the lease is known to have ended, or the grace time of a worker
   * that stops is over.
   */
  readonly signal: AbortSignal;
  complete(): Promise<void>;
  /**
   * Gives the message back for another attempt. After its last attempt, it
   * becomes a dead letter.
   */
  abandon(options?: AbandonOptions): Promise<void>;
  /**
   * Gives the message back without using up an attempt, such as when a provider
   * answers 429. Only the subscription's retention ends repeated releases.
   */
  release(options?: ReleaseOptions): Promise<void>;
  /**
   * Makes the message a dead letter. It stays in its subscription, where an
   * operator can look at it, replay it or purge it.
   */
  deadLetter(options?: DeadLetterOptions): Promise<void>;
}

export type Delivery = NonNullable<MessageFrame["delivery"]>;

interface LeaseOwner {
  onError(error: unknown): void;
  onEnd(): void;
}

export class Lease {
  readonly job: Job;
  /** What the job was given to. Absent while it has not begun. */
  holder: "loop" | "handler" | undefined;
  /** True while a handler runs, after which `work` settles the job if need be. */
  isInHandler = false;
  readonly #delivery: Delivery;
  readonly #requests: Requests;
  readonly #owner: LeaseOwner;
  readonly #abort = new AbortController();
  readonly #cancelled = deferred();
  readonly #ended = deferred();
  #finished = deferred();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #pulse: Pulse | undefined;
  /** The last renewal. */
  #renewal: Promise<void> | undefined;
  #graceSeconds = 0;
  #renewForMs = Infinity;
  #renewUntil = 0;
  #settling: Promise<void> | undefined;
  #hasEnded = false;
  #hasReported = false;
  #isGivenBack = false;
  #isStreamAborted = false;

  constructor(
    envelope: Envelope,
    delivery: Delivery,
    requests: Requests,
    owner: LeaseOwner,
  ) {
    this.#delivery = delivery;
    this.#requests = requests;
    this.#owner = owner;
    const settle = async (
      outcome: Settlement["outcome"],
      options?: AbandonOptions,
    ) => {
      const { result } = requests.submit(
        { type: "settle", ...this.settlement(outcome, options) },
        { isUrgent: true },
      );
      await this.settleBy(result.promise, outcome);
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
    return !this.#settling && !this.#hasEnded;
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

  /**
   * Starts renewing. A delivery that is not fresh may have waited in the outbox
   * or in the socket for longer than its lease.
   */
  keep(isFresh: boolean, renewForSeconds: number): void {
    this.#renewForMs = renewForSeconds * 1_000;
    this.#renewUntil = performance.now() + this.#renewForMs;
    if (this.#hasEnded) return;
    this.#pulse = new Pulse();
    if (isFresh) this.#schedule();
    else this.#renewal = this.#renew();
  }

  /**
   * Resolves when the job may be given out, if it is still open. A lease that
   * may have run out is renewed first, because another worker may have the job.
   */
  async check(): Promise<void> {
    if (this.isEndangeredBy(this.#pulse?.longestGapMs ?? 0)) {
      this.#renewal = this.#renew();
    }
    await Promise.race([this.#renewal, this.finished]);
  }

  /** A shorter block of the event loop leaves time for the next renewal. */
  isEndangeredBy(blockedMs: number): boolean {
    return blockedMs >= (this.#delivery.waitSeconds * 1_000) / 2;
  }

  /** Gives the job out. The time for which it has waited does not count. */
  begin(holder: Lease["holder"], graceSeconds: number): void {
    this.holder = holder;
    this.#graceSeconds = graceSeconds;
    this.#renewUntil = performance.now() + this.#renewForMs;
  }

  /**
   * Follows the request that settles this lease. Renewals go on meanwhile,
   * because backpressure can hold up a transaction.
   */
  settleBy(
    response: Promise<Response>,
    outcome: Settlement["outcome"],
  ): Promise<void> {
    if (outcome !== "complete" && !this.job.signal.aborted) {
      this.#isGivenBack = true;
    }
    this.#finished.resolve();
    this.#settling = response.then(
      () => this.end(),
      (error) => {
        const isRefused = error instanceof RefusedError && !isStale(error);
        if (isRefused && this.isInHandler && !this.#hasEnded) {
          this.#settling = undefined;
          this.#finished = deferred();
          throw error;
        }
        this.#explain(error);
        if (!this.#hasEnded && isStale(error)) this.end(error);
        else this.end();
        throw error;
      },
    );
    return this.#settling;
  }

  /** Follows the opening of a stream, whose end settles this lease. */
  streamBy(opening: Promise<{ closed: Promise<void> }>): void {
    opening.then(
      ({ closed }) =>
        closed.then(
          () => this.end(),
          (error) => {
            this.#isStreamAborted = error.code === "UserError";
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
    if (this.#settling) return this.#settling.then(ignore, ignore);
    const settle = this.holder ? this.job.abandon : this.job.release;
    await settle({ delaySeconds }).catch(ignore);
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
    if (!this.#hasEnded) this.cancel(stoppedError());
    await this.settled();
  }

  /** Emits the job's first error, of which later ones are consequences. */
  report(error: unknown): void {
    if (!this.#hasReported) this.#owner.onError(error);
    this.#hasReported = true;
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
    if (this.#hasEnded) return;
    this.#stopRenewing();
    this.#timer = setTimeout(
      () => this.end(),
      Math.min(this.#delivery.waitSeconds * 1_000, 2 ** 31 - 1),
    );
  }

  /** Stops renewing. With a reason, it also cancels the job. */
  end(reason?: unknown): void {
    this.#stopRenewing();
    this.#owner.onEnd();
    this.#explain(reason);
    if (reason) this.cancel(reason);
  }

  #stopRenewing(): void {
    this.#hasEnded = true;
    clearTimeout(this.#timer);
    this.#pulse?.stop();
    this.#finished.resolve();
    this.#ended.resolve();
  }

  /**
   * Adds the cause to a `Stale` that follows a failed stream or a blocked event
   * loop.
   */
  #explain(error: unknown): void {
    if (!isStale(error)) return;
    if (this.#isStreamAborted) return addCause(error, ABANDONED);
    const { waitSeconds } = this.#delivery;
    const blockedMs = this.#pulse?.longestGapMs ?? 0;
    if (!this.isEndangeredBy(blockedMs)) return;
    if (error.message.includes(BLOCKED)) return;
    const seconds = blockedMs / 1_000;
    addCause(
      error,
      `${BLOCKED} for ${seconds.toFixed(1)} s, so the lease of ${waitSeconds} s could not be renewed; move that work to a worker thread, or raise ackWaitSeconds`,
    );
    this.report(error);
  }

  #schedule(): void {
    if (this.#hasEnded) return;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(
      () => {
        if (performance.now() < this.#renewUntil) {
          this.#renewal = this.#renew();
        } else if (!this.holder) {
          // It waits behind a job that hangs, which is not its fault.
          void this.giveBack();
        } else {
          this.end(
            new RefusedError(
              "Stale",
              "the job has run for longer than renewForSeconds",
            ),
          );
        }
      },
      (this.#delivery.waitSeconds * 1_000) / RENEWALS_PER_LEASE,
    );
  }

  async #renew(): Promise<void> {
    while (!this.#hasEnded) {
      try {
        const frame: Upstream = { type: "settle", ...this.settlement("renew") };
        const sentAt = performance.now();
        const { duplicate } = await this.#requests.submit(frame, {
          isUrgent: true,
          scope: "process",
        }).result.promise;
        // A duplicate was executed before the socket dropped, which may be long
        // ago.
        if (duplicate) continue;
        this.#pulse?.forgetBefore(sentAt);
        return this.#schedule();
      } catch (error) {
        // A lease outlives its session. A renewal that follows the job's own
        // settlement is refused, which means nothing.
        if (error instanceof OutcomeUnknownError) continue;
        if (!this.#settling) this.end(error);
        return;
      }
    }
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

/** Measures for how long the event loop does not run. */
export class Pulse {
  #timer: ReturnType<typeof setInterval> | undefined;
  #lastAt = performance.now();
  #longest = { ms: 0, endedAt: 0 };
  #recent = { ms: 0, endedAt: 0 };

  constructor() {
    this.#timer = setInterval(() => this.#beat(), PULSE_MS);
  }

  get longestGapMs(): number {
    this.#beat();
    return this.#longest.ms;
  }

  /** For how long a frame that is read now may have waited in its socket. */
  get recentGapMs(): number {
    this.#beat();
    return this.#recent.ms;
  }

  forgetBefore(time: number): void {
    if (this.#longest.endedAt <= time) this.#longest.ms = 0;
  }

  stop(): void {
    this.#beat();
    clearInterval(this.#timer);
    this.#timer = undefined;
  }

  #beat(): void {
    if (this.#timer === undefined) return;
    const now = performance.now();
    const ms = now - this.#lastAt;
    if (ms > this.#longest.ms) this.#longest = { ms, endedAt: now };
    if (ms > this.#recent.ms || now - this.#recent.endedAt > CATCH_UP_MS) {
      this.#recent = { ms, endedAt: now };
    }
    this.#lastAt = now;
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
