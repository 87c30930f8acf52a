/** Workers on durable subscriptions. */
import { cancellable, deferred, ignore, Queue } from "./async.js";
import { RefusedError } from "./errors.js";
import type { ErrorDetail, Response, Upstream } from "./frames.js";
import type { Envelope } from "./inbox.js";
import type { Journal, Stored } from "./journal.js";
import { type Delivery, type Job, Lease } from "./lease.js";
import type { Requests } from "./requests.js";

const KEY_PREFIX = "lease/";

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
