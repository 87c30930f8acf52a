/** Workers on durable subscriptions. */
import { isExiting } from "#signals";

import { deferred, ignore, Queue } from "../base/async.js";
import type { Moment } from "../base/clock.js";
import {
  AccessDeniedError,
  ClosedError,
  RefusedError,
} from "../base/errors.js";
import type { Envelope } from "../groups/inbox.js";
import type { Requests } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { ErrorDetail, Response, Upstream } from "../wire/frames.js";
import { Credit } from "./credit.js";
import { type Delivery, type Job, Lease } from "./lease.js";

const KEY_PREFIX = "lease/";

/**
 * A client that closes can't learn when a loop stops working on its job. The
 * next attempt waits this long, so that the process can exit first.
 */
const LOOP_EXIT_SECONDS = 30;

interface StoredLease {
  subscription: string;
  hasBegun?: boolean;
}

/** The options of {@link OncewireClient.subscribe}. */
export interface SubscribeOptions {
  /**
   * How many unsettled jobs this client may hold at once (prefetch). The
   * default is 1.
   */
  credit?: number;
  /**
   * The time limit (timeout) for a job, in seconds. After this time, the client
   * aborts `job.signal`, and stops extending the job's lease. The client also
   * releases a job that has waited this long without beginning. By default,
   * there is no limit.
   */
  renewForSeconds?: number;
  /**
   * A name for this worker, of 1 to 128 bytes. Operators see the name with the
   * jobs that the worker holds.
   */
  worker?: string;
}

/**
 * The jobs that {@link OncewireClient.subscribe} takes from a job queue. Read
 * them with `for await`.
 *
 * If you leave the loop early, the client unsubscribes, and releases the jobs
 * that the loop has not yet got. The client also stops extending the lease of
 * the loop's last job.
 *
 * The loop throws a {@link RefusedError} if the gateway refuses the worker, at
 * first or after a reconnect, or ends the worker. The code is `NotFound` if the
 * job queue was deleted. The code is `Stale` if the worker was fenced, which
 * means that a newer epoch of its producer has replaced it. To start again,
 * call `subscribe` again. The loop also throws an {@link AccessDeniedError} if
 * `getUrl` denies access.
 *
 * @example
 * ```ts
 * const jobs = client.subscribe("emails", { credit: 10 });
 * await jobs.ready;
 * for await (const job of jobs) await job.complete();
 * ```
 */
export interface Subscription<Json = any> extends AsyncIterable<Job<Json>> {
  /** Resolves when the gateway has first accepted this worker. */
  readonly ready: Promise<void>;
  /**
   * Ends the loop, and releases the jobs that the loop has not yet got. The
   * client keeps extending the leases of the other jobs until you settle them.
   */
  close(): Promise<void>;
}

interface WorkerOwner {
  isAttached(): boolean;
  /** True while the client ignores messages. See `backpressure.ts`. */
  isFull(): boolean;
  /** Counts the jobs that have been unhindered for this many leases or more. */
  countJobsFrom(share: number): number;
  /** The gateway has refused a `subscribe` that it accepted before. */
  onRevoked(error: RefusedError): void;
  /** Resolves when the store knows that the job has begun. */
  onBegin(lease: Lease): Promise<unknown>;
  /** Resolves when the jobs that have not begun are released. */
  onEnd(): Promise<unknown>;
}

/** This client's part in one subscription, across sockets. */
export class Worker {
  readonly #frame: Upstream & { type: "subscribe" };
  readonly #renewForSeconds: number;
  readonly #requests: Requests;
  readonly #owner: WorkerOwner;
  readonly #ready = deferred();
  readonly #stopped = deferred();
  readonly #leases = new Queue<Lease>();
  /** Each ends a wait for a renewal. There is at most one for each job. */
  readonly #wakers = new Set<() => void>();
  readonly #credit: Credit;
  /** The last request for credit on this socket. That of a pause asks for none. */
  #asked: { credit: number | undefined; isAnswered: boolean } | undefined;
  /** When this socket opened, or its last pause ended. Earlier waits don't count. */
  #clearAt = Infinity;
  /** True once this socket's `subscribe` is acknowledged. */
  #isSubscribed = false;
  #wasAccepted = false;
  #ending: Promise<unknown> | undefined;
  #failure: Error | undefined;
  #closing: Promise<void> | undefined;

  constructor(
    frame: Upstream & { type: "subscribe" },
    renewForSeconds: number,
    requests: Requests,
    owner: WorkerOwner,
  ) {
    this.#frame = frame;
    this.#credit = new Credit(frame.credit ?? 1);
    this.#renewForSeconds = renewForSeconds;
    this.#requests = requests;
    this.#owner = owner;
  }

  get ready(): Promise<void> {
    return this.#ready.promise;
  }

  /** Resolves once it gives out no more jobs. */
  get stopped(): Promise<void> {
    return this.#stopped.promise;
  }

  attach(): void {
    this.#clearAt = performance.now();
    this.updateCredit();
  }

  detach(): void {
    this.#isSubscribed = false;
    this.#asked = undefined;
    this.#clearAt = Infinity;
  }

  take(lease: Lease): void {
    this.#credit.onJob(lease.timing.spentShare);
    lease.keep(this.#renewForSeconds);
    this.#leases.push(lease);
    this.updateCredit();
  }

  onLateRenewal(lateMs: number): void {
    if (performance.now() - this.#clearAt < lateMs) return;
    this.#credit.pause();
    this.updateCredit();
  }

  /** Lowers the credit by `credit`. A negative number undoes that. */
  withhold(credit: number): void {
    this.#credit.withheld += credit;
    this.updateCredit();
  }

  /**
   * Tells the gateway the credit, if that has changed. Only a pause does not
   * wait for the previous request.
   */
  updateCredit(): void {
    // An application may start its worker again whenever that ends.
    if (this.#closing || this.#ending || isExiting()) return;
    if (!this.#owner.isAttached()) return;
    // A new worker subscribes even so, because the application may await `ready`.
    const isFull = this.#owner.isFull() && this.#wasAccepted;
    const credit = isFull ? 0 : this.#credit.value(this.#owner.countJobsFrom);
    const isPause = credit === undefined;
    const last = this.#asked;
    if (last && last.credit === credit) return;
    if (last && !last.isAnswered && !isPause) return;

    const asked = { credit, isAnswered: false };
    this.#asked = asked;
    const answer = credit ? this.#subscribe(credit) : this.#leave();
    void answer.then(() => {
      if (this.#asked !== asked) return;
      asked.isAnswered = true;
      if (isPause) {
        this.#credit.resume();
        this.#clearAt = performance.now();
      }
      this.updateCredit();
      if (this.#credit.withheld > 0) this.#releaseWaiting();
    });
  }

  /**
   * Waits for a job, calls `begin`, and waits for that. Returns `undefined` once
   * the worker is closed or `signal` is aborted, and throws if the gateway has
   * ended the worker.
   */
  async next(
    begin: (lease: Lease) => unknown,
    signal?: AbortSignal,
  ): Promise<Lease | undefined> {
    const isOver = () => this.#closing || this.#ending || signal?.aborted;
    while (!isOver()) {
      const lease = await this.#leases.take(signal);
      if (!lease) break;
      while (lease.isInDoubt && !isOver()) await this.#renew(lease);
      if (lease.isOpen && !isOver()) await this.#owner.onBegin(lease);
      // The store may be slow, and another handler may block the event loop. So
      // nothing is awaited between this check and `begin`.
      while (lease.isInDoubt && !isOver()) await this.#renew(lease);
      if (!lease.isOpen || isOver()) continue;
      await begin(lease);
      return lease;
    }
    if (this.#failure) throw this.#failure;
    return undefined;
  }

  onUnsubscribed(error: RefusedError): void {
    // A notice that precedes the ack of this `subscribe` is about an earlier
    // one.
    if (this.#isSubscribed) this.#fail(error);
  }

  /** Gives out no more jobs, unsubscribes, and then ends. It never rejects. */
  close(): Promise<void> {
    this.#stop();
    this.#closing ??= this.#unsubscribe();
    return this.#closing;
  }

  end(error?: Error): void {
    if (this.#ending) return;
    if (error instanceof AccessDeniedError) this.#failure = error;
    this.#ending = this.#owner.onEnd();
    if (error) this.#ready.reject(error);
    else this.#ready.resolve();
    this.#stop();
  }

  /** Waits for a renewal, which a stalled link holds up, or for the stop. */
  async #renew(lease: Lease): Promise<void> {
    const { promise, resolve } = deferred();
    this.#wakers.add(resolve);
    await Promise.race([lease.renew(), promise]);
    this.#wakers.delete(resolve);
  }

  /** Releases the jobs that were granted before the credit was lowered. */
  #releaseWaiting(): void {
    for (const lease of this.#leases.takeAll()) {
      if (lease.isOpen) void lease.giveBack();
    }
  }

  #stop(): void {
    for (const wake of this.#wakers) wake();
    this.#leases.end();
    this.#stopped.resolve();
  }

  /** Ends the worker, and makes its iteration throw. */
  #fail(error: RefusedError): void {
    this.#failure = error;
    this.end(error);
  }

  /** It never rejects. */
  #subscribe(credit: number): Promise<unknown> {
    const onAccepted = () => {
      this.#isSubscribed = true;
      this.#wasAccepted = true;
      this.#ready.resolve();
    };
    const response = this.#request({ ...this.#frame, credit }, onAccepted);
    return response.catch((error) => {
      if (!(error instanceof RefusedError)) return;
      // Such a request succeeded before, so the subscription, the role or the
      // producer epoch is gone, and the leases with it.
      if (this.#wasAccepted) this.#owner.onRevoked(error);
      this.#fail(error);
    });
  }

  async #unsubscribe(): Promise<void> {
    if (this.#owner.isAttached() && !this.#ending) await this.#leave();
    this.end();
    await this.#ending;
  }

  /** A worker also ends with its socket, so no failure of this request matters. */
  #leave(): Promise<unknown> {
    const { subscription } = this.#frame;
    return this.#request({ type: "unsubscribe", subscription }).catch(ignore);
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
  readonly #onError: (error: Error) => void;
  readonly #workers = new Map<string, Worker>();
  /** The subscriptions whose workers have ended. */
  readonly #left = new Set<string>();
  /** The leases that have not ended. The credit limits their number. */
  readonly #leases = new Set<Lease>();
  /** The key is a function, because the job may come back as a proxy. */
  readonly #leaseOf = new WeakMap<Job["complete"], Lease>();
  /**
   * The deliveries that a resumed session brought before the application
   * subscribed again.
   */
  #unclaimed: Lease[] = [];
  /** The ids of the deliveries that were released in the last pause. */
  readonly #ignored = new Set<string>();
  #isAttached = false;
  #isFull = false;
  #isClosing = false;
  #isClosed = false;

  constructor(
    journal: Journal,
    requests: Requests,
    onError: (error: Error) => void,
  ) {
    this.#journal = journal;
    this.#requests = requests;
    this.#onError = onError;
  }

  /**
   * Gives back the jobs that the previous client left, which would otherwise use
   * up the credit until their leases run out. A settlement that it has stored
   * goes first, and this one is then refused.
   *
   * If several had begun, any of them may have killed that client. Their leases
   * must run out, because only then does the gateway give each job its last
   * attempt alone.
   */
  restore(stored: Stored): void {
    const leases = stored.list<StoredLease>(KEY_PREFIX);
    const begun = leases.filter(([, { hasBegun }]) => hasBegun);
    for (const [delivery, { subscription, hasBegun }] of leases) {
      if (hasBegun && begun.length > 1) {
        this.#forget(delivery);
        continue;
      }
      const outcome = hasBegun ? "abandon" : "release";
      const { result } = this.#requests.submit(
        { type: "settle", subscription, delivery, outcome },
        { isUrgent: true, scope: "process" },
      );
      void result.promise.catch(ignore).then(() => this.#forget(delivery));
    }
  }

  addWorker(name: string, options: SubscribeOptions): Worker {
    if (this.#isClosing) throw new ClosedError("the client is closing");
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
      isFull: () => this.#isFull,
      countJobsFrom: (share) => this.#countJobsFrom(name, share),
      onRevoked: (error) => this.#cancelJobs(name, error),
      onBegin: (lease) => {
        this.#store(lease, true);
        return this.#journal.flush().catch(ignore);
      },
      onEnd: () => this.#removeWorker(name),
    });

    this.#workers.set(name, worker);
    for (const lease of this.#unclaimed.splice(0)) this.#route(lease);
    if (this.#isAttached) worker.attach();
    return worker;
  }

  /**
   * Takes a delivery, which the inbox already counts as processed. The job is
   * given out once that is stored. So a job that crashes its worker does not
   * come back with the session, but as a new attempt, and in the end becomes a
   * dead letter.
   */
  onDelivery(
    envelope: Envelope,
    delivery: Delivery,
    grantedAfter: Moment,
  ): void {
    // A resume repeats the messages that were ignored.
    if (this.#ignored.delete(delivery.id)) return;
    const worker = () => this.#workers.get(delivery.subscription);
    const lease: Lease = new Lease(
      envelope,
      delivery,
      grantedAfter,
      this.#requests,
      {
        onError: this.#onError,
        onEnd: () => {
          if (this.#leases.delete(lease)) this.#forget(delivery.id);
          worker()?.updateCredit();
        },
        onLate: (lateMs) => worker()?.onLateRenewal(lateMs),
        onRenewed: () => worker()?.updateCredit(),
      },
    );
    this.#store(lease, false);
    this.#leases.add(lease);
    this.#leaseOf.set(lease.job.complete, lease);
    this.#route(lease);
  }

  /** Takes no more jobs on this socket, because the client ignores its messages. */
  pause(): void {
    this.#isFull = true;
    this.#ignored.clear();
    for (const worker of this.#workers.values()) worker.updateCredit();
  }

  /** Releases a job, whose lease would otherwise run out and use an attempt. */
  onIgnored({ subscription, id }: Delivery): void {
    this.#ignored.add(id);
    const { result } = this.#requests.submit(
      { type: "settle", subscription, delivery: id, outcome: "release" },
      { isUrgent: true, scope: "process" },
    );
    result.promise.catch(ignore);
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
    const lease = this.#leaseOf.get(job.complete);
    if (!lease) throw new TypeError("the job is not from this client");
    return lease;
  }

  /** Subscribes again, because a worker lasts only as long as its socket. */
  attach(): void {
    this.#isAttached = true;
    for (const worker of this.#workers.values()) worker.attach();
  }

  /** `mayBeOutage` is true if the other side has closed or refused the socket. */
  detach(mayBeOutage: boolean): void {
    this.#isAttached = false;
    this.#isFull = false;
    for (const worker of this.#workers.values()) worker.detach();
    if (!mayBeOutage) return;
    for (const lease of this.#leases) lease.timing.mayBeExtended = true;
  }

  get isWorking(): boolean {
    return this.#workers.size + this.#leases.size > 0;
  }

  /**
   * Takes no more jobs, and gives those that have begun their grace time.
   * Returns nothing if there are none. With `keep`, the settlements that are under
   * way are left to the next client.
   */
  finishJobs(
    keep: boolean,
    graceSeconds?: number,
  ): Promise<unknown> | undefined {
    const begun = [...this.#leases].filter(
      ({ holder, isOpen }) => holder && (isOpen || !keep),
    );
    if (begun.length === 0) return undefined;
    void this.#closeWorkers();
    const finish = async (lease: Lease) => {
      await lease.windDown(graceSeconds);
      if (lease.holder === "loop" && lease.isOpen) {
        void lease.giveBack(LOOP_EXIT_SECONDS);
      }
    };
    return Promise.all(begun.map(finish));
  }

  /** Resolves when the handlers have stopped. Absent if none has an open job. */
  get runningHandlers(): Promise<unknown> | undefined {
    const running = [...this.#leases].filter(
      ({ holder, isOpen }) => holder === "handler" && isOpen,
    );
    if (running.length === 0) return undefined;
    return Promise.all(running.map((lease) => lease.finished));
  }

  /**
   * Cancels all jobs, and gives them back. The workers go first, or the gateway
   * would lease the jobs to them again.
   */
  async giveAllBack(error: Error): Promise<void> {
    const unsubscribed = this.#closeWorkers();
    for (const lease of this.#leases) lease.cancel(error);
    await unsubscribed;
    while (this.#leases.size > 0 && !this.#isClosed) {
      await Promise.all([...this.#leases].map((lease) => lease.giveBack()));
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

  #countJobsFrom(name: string, share: number): number {
    let count = 0;
    for (const { job, timing } of this.#leases) {
      if (job.subscription === name && timing.unhinderedShare >= share) count++;
    }
    return count;
  }

  #closeWorkers(): Promise<unknown> {
    this.#isClosing = true;
    const workers = [...this.#workers.values()];
    return Promise.all(workers.map((worker) => worker.close()));
  }

  async #removeWorker(name: string): Promise<void> {
    this.#workers.delete(name);
    this.#left.add(name);
    if (this.#isClosed) return;
    const waiting = [...this.#leases].filter(
      ({ job, holder }) => job.subscription === name && !holder,
    );
    await Promise.all(waiting.map((lease) => lease.giveBack()));
  }

  #store({ names }: Lease, hasBegun: boolean): void {
    const stored: StoredLease = { subscription: names.subscription, hasBegun };
    this.#journal.set(KEY_PREFIX + names.delivery, stored);
  }

  #forget(delivery: string): void {
    if (!this.#isClosed) this.#journal.set(KEY_PREFIX + delivery, undefined);
  }

  #route(lease: Lease): void {
    const { subscription } = lease.job;
    const worker = this.#workers.get(subscription);
    if (worker) worker.take(lease);
    else if (this.#left.has(subscription)) void lease.giveBack();
    else this.#unclaimed.push(lease);
  }
}
