/**
 * Workers on durable subscriptions: their jobs, and the leases that keep those
 * jobs from going to other workers.
 */
import { cancellable, deferred, ignore, Queue } from "./async.js";
import { RefusedError, SessionLostError } from "./errors.js";
import type {
  ErrorDetail,
  MessageFrame,
  Response,
  Settlement,
  Upstream,
} from "./frames.js";
import type { Envelope } from "./inbox.js";
import type { Journal, Stored } from "./journal.js";
import type { Requests } from "./requests.js";

const KEY_PREFIX = "lease/";

/**
 * A lease is renewed this often within its duration, so that one late renewal
 * does not lose it.
 */
const RENEWALS_PER_LEASE = 3;

const REASON_BYTES_MAX = 1_024;

export interface SubscribeOptions {
  /** How many unsettled jobs this client may have. Default: 1. */
  credit?: number;
  /**
   * How long a job's lease is renewed, in seconds. A job that hangs goes to
   * another worker after that. Default: no limit.
   */
  renewForSeconds?: number;
  /**
   * A name of 1 to 128 bytes, which operators see with the jobs that this
   * worker holds.
   */
  worker?: string;
}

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

/**
 * A message of a subscription, leased to this client. Settle it with one of its
 * methods, or in a transaction. They reject with the code `Stale` if the lease
 * has ended. After any attempt to settle, the lease is no longer renewed.
 */
export interface Job extends Envelope {
  readonly subscription: string;
  /** The number of this delivery of the message, from 1. */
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
   * Makes the message a dead letter. It stays in its subscription, where an
   * operator can look at it, replay it or purge it.
   */
  deadLetter(options?: DeadLetterOptions): Promise<void>;
}

/**
 * The jobs of a subscription. Leaving the iteration early unsubscribes,
 * abandons the jobs that it has not given out, and stops renewing the one that
 * it gave out last.
 *
 * The iteration throws a `RefusedError` if the gateway refuses the worker, at
 * first or on a new socket, or ends it: with the code `NotFound` if the
 * subscription was deleted, and `Stale` if the producer epoch was fenced. Only
 * a new `subscribe` starts again.
 */
export interface Subscription extends AsyncIterable<Job> {
  /** Resolves when the gateway has first accepted this worker. */
  readonly ready: Promise<void>;
  /**
   * Asks for no more jobs. The iteration ends after those that have arrived.
   */
  close(): Promise<void>;
}

type Delivery = NonNullable<MessageFrame["delivery"]>;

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

interface WorkerOwner {
  isAttached(): boolean;
  /** The gateway has refused a `subscribe` that it accepted before. */
  onRevoked(error: RefusedError): void;
  onEnd(): void;
}

/** This client's part in one subscription, across sockets. */
class Worker {
  readonly #frame: Upstream & { type: "subscribe" };
  readonly #renewForSeconds: number;
  readonly #requests: Requests;
  readonly #owner: WorkerOwner;
  readonly #ready = deferred();
  readonly #leases = new Queue<Lease>();
  /**
   * True once this socket's `subscribe` is acknowledged. Deliveries before that
   * are from an earlier socket.
   */
  #isSubscribed = false;
  #wasAccepted = false;
  #hasEnded = false;
  #failure: RefusedError | undefined;
  #closing: Promise<void> | undefined;

  constructor(
    frame: Upstream & { type: "subscribe" },
    renewForSeconds: number,
    requests: Requests,
    owner: WorkerOwner,
  ) {
    this.#frame = frame;
    this.#renewForSeconds = renewForSeconds;
    this.#requests = requests;
    this.#owner = owner;
  }

  get ready(): Promise<void> {
    return this.#ready.promise;
  }

  subscribe(): void {
    this.#isSubscribed = false;
    if (this.#closing) return;
    const onAccepted = () => {
      this.#isSubscribed = true;
      this.#wasAccepted = true;
      this.#ready.resolve();
    };
    this.#request({ ...this.#frame }, onAccepted).catch((error) => {
      if (!(error instanceof RefusedError)) return;
      // The same request succeeded before, so the subscription, the role or the
      // producer epoch is gone, and the leases with it.
      if (this.#wasAccepted) this.#owner.onRevoked(error);
      this.#fail(error);
    });
  }

  detach(): void {
    this.#isSubscribed = false;
  }

  take(lease: Lease): void {
    lease.keep(this.#isSubscribed, this.#renewForSeconds);
    this.#leases.push(lease);
  }

  async *jobs(signal: AbortSignal): AsyncGenerator<Job, void> {
    let lease: Lease | undefined;
    try {
      for (;;) {
        lease = await this.#leases.take(signal);
        if (!lease) break;
        await lease.checked;
        if (!lease.job.signal.aborted) yield lease.job;
      }
      if (this.#failure) throw this.#failure;
    } finally {
      lease?.letRunOut();
      await this.close();
      const left = this.#leases.clear();
      await Promise.allSettled(
        left.map(({ job }) => job.abandon({ delaySeconds: 0 })),
      );
    }
  }

  onUnsubscribed(error: RefusedError): void {
    // A notice that precedes the ack of this `subscribe` is about an earlier
    // one.
    if (this.#isSubscribed) this.#fail(error);
  }

  /** Unsubscribes, and then ends. */
  close(): Promise<void> {
    this.#closing ??= this.#unsubscribe();
    return this.#closing;
  }

  end(error?: Error): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#owner.onEnd();
    if (error) this.#ready.reject(error);
    else this.#ready.resolve();
    this.#leases.end();
  }

  /** Ends the worker, and makes its iteration throw. */
  #fail(error: RefusedError): void {
    this.#failure = error;
    this.end(error);
  }

  async #unsubscribe(): Promise<void> {
    if (this.#owner.isAttached() && !this.#hasEnded) {
      const { subscription } = this.#frame;
      // A worker also ends with its socket, so no failure of this request
      // matters.
      await this.#request({ type: "unsubscribe", subscription }).catch(ignore);
    }
    this.end();
  }

  #request(frame: Upstream, onSuccess?: () => void): Promise<Response> {
    const request = this.#requests.submit(frame, {
      isUrgent: true,
      scope: "socket",
      onSuccess,
    });
    return request.result.promise;
  }
}

export class Subscriptions {
  readonly #journal: Journal;
  readonly #requests: Requests;
  readonly #workers = new Map<string, Worker>();
  /** The leases that have not ended. The credit limits their number. */
  readonly #leases = new Set<Lease>();
  readonly #leaseOf = new WeakMap<Job, Lease>();
  /**
   * The deliveries that a resumed session brought before the application
   * subscribed again.
   */
  #unclaimed: Lease[] = [];
  #isAttached = false;
  #closingBy: Error | undefined;
  #isClosed = false;

  constructor(journal: Journal, requests: Requests) {
    this.#journal = journal;
    this.#requests = requests;
  }

  /**
   * Abandons the jobs that the previous client left, which would otherwise use
   * up the credit until their leases run out. A settlement that it has stored
   * goes first, and this one is then refused.
   */
  restore(stored: Stored): void {
    for (const [delivery, subscription] of stored.list<string>(KEY_PREFIX)) {
      const { result } = this.#requests.submit(
        { type: "settle", subscription, delivery, outcome: "abandon" },
        { isUrgent: true, scope: "process" },
      );
      void result.promise.catch(ignore).then(() => this.#forget(delivery));
    }
  }

  subscribe(name: string, options: SubscribeOptions): Subscription {
    if (this.#workers.has(name)) {
      throw new TypeError(`this client is already subscribed to ${name}`);
    }
    const { credit = 1, renewForSeconds = Infinity } = options;
    const frame = {
      type: "subscribe" as const,
      subscription: name,
      credit,
      worker: options.worker,
    };
    this.#requests.check(frame);
    const worker = new Worker(frame, renewForSeconds, this.#requests, {
      isAttached: () => this.#isAttached,
      onRevoked: (error) => this.#cancelJobs(name, error),
      onEnd: () => this.#workers.delete(name),
    });

    this.#workers.set(name, worker);
    for (const lease of this.#unclaimed.splice(0)) this.#route(lease);
    if (this.#isAttached) worker.subscribe();
    return {
      ready: worker.ready,
      close: () => worker.close(),
      [Symbol.asyncIterator]: () =>
        cancellable((signal) => worker.jobs(signal)),
    };
  }

  /**
   * Takes a delivery, which the inbox already counts as processed. The job is
   * given out once that is stored. So a job that crashes its worker does not
   * come back with the session, but as a new attempt, and in the end becomes a
   * dead letter.
   */
  onDelivery(envelope: Envelope, delivery: Delivery): void {
    this.#journal.set(KEY_PREFIX + delivery.id, delivery.subscription);
    const lease: Lease = new Lease(
      envelope,
      delivery,
      this.#journal.flush(),
      this.#requests,
      () => {
        if (this.#leases.delete(lease)) this.#forget(delivery.id);
      },
    );
    this.#leases.add(lease);
    this.#leaseOf.set(lease.job, lease);
    if (this.#closingBy) lease.cancel(this.#closingBy);
    else this.#route(lease);
  }

  /**
   * Takes the gateway's notice that the session is no longer a worker of the
   * subscription.
   */
  onUnsubscribed(name: string, detail: ErrorDetail): void {
    const error = new RefusedError(detail.name, detail.message ?? "");
    this.#cancelJobs(name, error);
    this.#workers.get(name)?.onUnsubscribed(error);
  }

  leaseOf(job: Job): Lease {
    const lease = this.#leaseOf.get(job);
    if (!lease) throw new TypeError("the job is not from this client");
    return lease;
  }

  /** Subscribes again, because a worker lasts only as long as its socket. */
  attach(): void {
    this.#isAttached = true;
    for (const worker of this.#workers.values()) worker.subscribe();
  }

  detach(): void {
    this.#isAttached = false;
    for (const worker of this.#workers.values()) worker.detach();
  }

  get isWorking(): boolean {
    return this.#workers.size + this.#leases.size > 0;
  }

  /**
   * Cancels all jobs, and gives them back. The workers go first, or the gateway
   * would lease the jobs to them again.
   */
  async abandonAll(error: Error): Promise<void> {
    this.#closingBy = error;
    const unsubscribed = [...this.#workers.values()].map((worker) =>
      worker.close(),
    );
    for (const lease of this.#leases) lease.cancel(error);
    await Promise.all(unsubscribed);
    while (this.#leases.size > 0 && !this.#isClosed) {
      await Promise.allSettled(
        [...this.#leases].map(({ job }) => job.abandon({ delaySeconds: 0 })),
      );
    }
  }

  close(error: Error): void {
    this.#isAttached = false;
    this.#isClosed = true;
    for (const worker of [...this.#workers.values()]) worker.end(error);
    for (const lease of [...this.#leases]) lease.end(error);
  }

  /**
   * Cancels the jobs of a subscription, whose leases can no longer be renewed
   * or settled.
   */
  #cancelJobs(name: string, error: RefusedError): void {
    for (const lease of [...this.#leases]) {
      if (lease.job.subscription === name) lease.end(error);
    }
  }

  #forget(delivery: string): void {
    if (!this.#isClosed) this.#journal.set(KEY_PREFIX + delivery, undefined);
  }

  #route(lease: Lease): void {
    const worker = this.#workers.get(lease.job.subscription);
    if (worker) worker.take(lease);
    else this.#unclaimed.push(lease);
  }
}
