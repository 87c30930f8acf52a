/** A job, and the lease that keeps it from going to other workers. */
import { ignore } from "./async.js";
import { RefusedError, SessionLostError } from "./errors.js";
import type { MessageFrame, Response, Settlement, Upstream } from "./frames.js";
import type { Envelope } from "./inbox.js";
import type { Requests } from "./requests.js";

/**
 * A lease is renewed this often within its duration, so that one late renewal
 * does not lose it.
 */
const RENEWALS_PER_LEASE = 3;

const REASON_BYTES_MAX = 1_024;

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
 * has ended. After any attempt to settle, the lease is no longer renewed.
 */
export interface Job extends Envelope {
  readonly subscription: string;
  /** The number of this attempt, from 1. After a release, it is the same. */
  readonly attempt: number;
  /**
   * The same for every attempt at this message. Store it with effects outside
   * the hub, to make them happen once.
   */
  readonly key: string;
  /**
   * Aborted when the lease is known to have ended, or the client stops. Another
   * worker will get the message.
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

export class Lease {
  readonly job: Job;
  /** Resolves when the job may be given out, unless its signal is aborted. */
  checked: Promise<unknown>;
  readonly #delivery: Delivery;
  readonly #requests: Requests;
  readonly #onEnd: () => void;
  readonly #abort = new AbortController();
  #timer: ReturnType<typeof setTimeout> | undefined;
  #renewUntil = 0;
  #isSettling = false;
  #hasEnded = false;

  constructor(
    envelope: Envelope,
    delivery: Delivery,
    recorded: Promise<void>,
    requests: Requests,
    onEnd: () => void,
  ) {
    this.#delivery = delivery;
    this.#requests = requests;
    this.#onEnd = onEnd;
    this.checked = recorded.catch(ignore);
    const settle = async (
      outcome: Settlement["outcome"],
      options?: AbandonOptions,
    ) => {
      const { result } = requests.submit(
        { type: "settle", ...this.settlement(outcome, options) },
        { isUrgent: true },
      );
      await this.settleBy(result.promise);
    };
    this.job = {
      ...envelope,
      subscription: delivery.subscription,
      attempt: delivery.attempt,
      // The last segment of a delivery id names the lease.
      key: delivery.id.slice(0, delivery.id.lastIndexOf(".")),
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

  settlement(
    outcome: Settlement["outcome"],
    { delaySeconds, reason }: AbandonOptions = {},
  ): Settlement {
    return { ...this.names, outcome, delaySeconds, reason: reasonText(reason) };
  }

  /**
   * Starts renewing. A delivery that is not fresh may have waited in the outbox
   * for longer than its lease.
   */
  keep(isFresh: boolean, renewForSeconds: number): void {
    this.#renewUntil = performance.now() + renewForSeconds * 1_000;
    if (isFresh) this.#schedule();
    else this.checked = Promise.all([this.checked, this.#renew()]);
  }

  /**
   * Follows the request that settles this lease. Renewals go on meanwhile,
   * because backpressure can hold up a transaction.
   */
  async settleBy(outcome: Promise<Response>): Promise<void> {
    this.#isSettling = true;
    try {
      await outcome;
    } catch (error) {
      if (!this.#hasEnded && isStale(error)) this.end(error);
      throw error;
    } finally {
      this.end();
    }
  }

  /** Tells the application to stop working on the job. */
  cancel(reason: unknown): void {
    this.#abort.abort(reason);
  }

  /**
   * Stops renewing. The lease is remembered while it may last, so that the
   * client can abandon it when it closes.
   */
  letRunOut(): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    clearTimeout(this.#timer);
    this.#timer = setTimeout(
      () => this.end(),
      Math.min(this.#delivery.waitSeconds * 1_000, 2 ** 31 - 1),
    );
  }

  /** Stops renewing. With a reason, it also cancels the job. */
  end(reason?: unknown): void {
    this.#hasEnded = true;
    clearTimeout(this.#timer);
    this.#onEnd();
    if (reason) this.cancel(reason);
  }

  #schedule(): void {
    if (this.#hasEnded) return;
    this.#timer = setTimeout(
      () => {
        if (performance.now() < this.#renewUntil) {
          void this.#renew();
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
        const { duplicate } = await this.#requests.submit(frame, {
          isUrgent: true,
          scope: "process",
        }).result.promise;
        // A duplicate was executed before the socket dropped, which may be long
        // ago.
        if (!duplicate) return this.#schedule();
      } catch (error) {
        // A lease outlives its session. A renewal that follows the job's own
        // settlement is refused, which means nothing.
        if (error instanceof SessionLostError) continue;
        if (!this.#isSettling) this.end(error);
        return;
      }
    }
  }
}

function isStale(error: unknown): boolean {
  return error instanceof RefusedError && error.code === "Stale";
}

/**
 * Cuts a reason between two characters, because the gateway would refuse the
 * whole settlement for a longer one.
 */
function reasonText(reason: unknown): string | undefined {
  if (reason === undefined) return undefined;
  const bytes = new Uint8Array(REASON_BYTES_MAX);
  const { written } = new TextEncoder().encodeInto(String(reason), bytes);
  return new TextDecoder().decode(bytes.subarray(0, written));
}
