/**
 * The requests that have no outcome yet. Each is stored, then sent, and after
 * every resume sent again: in the same order, and under the same id, so that
 * the gateway executes it once.
 */
import { backoff, type Deferred, deferred, ignore } from "../base/async.js";
import { now } from "../base/clock.js";
import {
  interruptedBy,
  OutcomeUnknownError,
  RefusedError,
  SessionLostError,
} from "../base/errors.js";
import type { Journal, Stored } from "../stores/journal.js";
import { keepData, normalizeJson } from "../wire/data.js";
import type { Publish, Response, Upstream } from "../wire/frames.js";
import { frameToJson, stringifyWith } from "../wire/json.js";
import { copyJson } from "../wire/payload.js";
import { validate } from "../wire/validation.js";
import { Expiry } from "./expiry.js";
import { SendingOrder } from "./order.js";
import {
  areOpposite,
  groupOf,
  isInFlight,
  isJoinOrLeave,
  isPlainPublish,
  publishesTo,
  type Request,
  startedStreamOf,
  streamIdOf,
  type SubmitOptions,
} from "./request.js";

/**
 * The largest `maxOutstanding`. The gateway stops reading from a session that
 * has many more.
 */
export const OUTSTANDING_MAX = 512;

/**
 * The total size of the outstanding requests. It fits the quota of
 * `sessionStorage`.
 */
export const OUTSTANDING_BYTES_MAX = 2 * 1024 * 1024;

/**
 * A transaction's ack id is this plus the sequence id of its input, so that a
 * second attempt at an input is a duplicate.
 */
const INPUT_ACK_ID_BASE = 2 ** 52;

/**
 * The ids that a restart skips. A browser that crashes can lose its last
 * writes, and an id must never be used twice.
 */
const RESTART_ID_GAP = 1_000_000;

/**
 * The rejoins in flight, once a session was lost with more. A full outbox, or
 * too many requests behind a rate limit, would end each further session too.
 */
const SLOW_REJOINS_MAX = 8;

const KEY_PREFIX = "request/";
const NEXT_ID_KEY = "nextId";
export const STATE_KEY = "state";

/** The part of a request that is stored. */
interface StoredRequest extends Pick<
  SubmitOptions,
  "state" | "input" | "isUrgent" | "latestOf" | "ttlSeconds"
> {
  frame: Upstream;
  /** See `Expiry.endsAt`. */
  endsAt?: number;
  hasState?: boolean;
  isOvertaken?: boolean;
  isInterrupted?: boolean;
  wasUndone?: boolean;
}

export interface RequestsOwner {
  send(frame: Upstream, isRepeat: boolean): void;
  /** Returns the size of the frame on the wire, in bytes. */
  measure(frame: Upstream): number;
  /** See `Session.messageBytesMax`. */
  messageBytesMax(): number;
  /** Returns true if an ack is not the outcome. See `hold` and `repeat`. */
  intercept(request: Request, response: Response): boolean;
  /**
   * Called with the final response. Changes to the journal are stored in the
   * same write as the request's removal.
   */
  onOutcome(request: Request, response: Response): void;
}

export class Requests {
  readonly #journal: Journal;
  readonly #owner: RequestsOwner;
  readonly #maxOutstanding: number;
  /** The requests that have a place, in sending order. */
  #outstanding: Request[] = [];
  /**
   * The requests that wait for a place. Each belongs to a call that has not
   * returned.
   */
  #waiting: Request[] = [];
  #capacityWaiters: Deferred<void>[] = [];
  /**
   * The number and size of the outstanding requests that count against the
   * limits.
   */
  #used = { count: 0, bytes: 0 };
  /** It is 0 until the store has been read. */
  #nextId = 0;
  /**
   * Counts only the requests that need it, because a gap in the ack ids costs
   * the gateway memory. It is not stored: a restart continues at `#nextId`,
   * which is never lower.
   */
  #nextAckId = 0;
  /** The ack ids of requests that were given up before they were sent. */
  #freeAckIds: number[] = [];
  #isAttached = false;
  #retryTimer: ReturnType<typeof setTimeout> | undefined;
  #retries = 0;
  #rejoinsMax = Infinity;
  #closedBy: Error | undefined;

  constructor(journal: Journal, owner: RequestsOwner, maxOutstanding: number) {
    this.#journal = journal;
    this.#owner = owner;
    this.#maxOutstanding = maxOutstanding;
  }

  /** The requests that have a place, in sending order. */
  get outstanding(): readonly Request[] {
    return this.#outstanding;
  }

  /** True while a request that was sent again has no answer. */
  get isRepeating(): boolean {
    return this.#outstanding.some((one) => isInFlight(one) && one.copies > 1);
  }

  /** See `WatchedRequests.largestBytes`. */
  get largestBytes(): number {
    const sent = this.#outstanding.filter(isInFlight);
    return sent.reduce((most, { bytes }) => Math.max(most, bytes), 0);
  }

  /**
   * True if the next client needs the outcome of a stored request. A `state` says
   * that its request will take effect, and an input must come again only if its
   * transaction has failed.
   */
  get mustBeKept(): boolean {
    return this.#outstanding.some(({ hasState, input }) => hasState || input);
  }

  get nextId(): number {
    return this.#nextId;
  }

  /**
   * Takes over the stored requests, and returns them. If there is a session,
   * each may have been sent, because the store may be an older copy.
   */
  restore(stored: Stored, hasSession: boolean): Request[] {
    const restored = stored
      .list<StoredRequest>(KEY_PREFIX)
      .map(([id, { endsAt, ...record }]): Request => {
        const { frame } = record;
        // Earlier versions have shortened the frame's time to live, and the
        // gateway subtracts the age from that.
        const ttlSeconds = record.ttlSeconds && (frame as Publish).ttlSeconds;
        keepData(frame);
        const bytes = this.#owner.measure(frame);
        return {
          ...record,
          expiry: ttlSeconds ? new Expiry(ttlSeconds, endsAt) : undefined,
          id: Number(id),
          bytes,
          result: deferred(),
          phase: "ready",
          copies: hasSession ? 1 : 0,
          age: 0,
        };
      });
    for (const request of restored.sort((one, other) => one.id - other.id)) {
      this.#place(request);
      if (request.copies === 0) this.#startCountdown(request);
    }
    // The application may have published while the store was being read.
    for (const values of this.#latest()) {
      this.#drop(values.slice(1, -1));
    }
    const nextId = stored.get<number>(NEXT_ID_KEY);
    this.#nextId = nextId === undefined ? 1 : nextId + RESTART_ID_GAP;
    this.#nextAckId = this.#nextId;
    this.#admitWaiting();
    return restored;
  }

  /**
   * Queues a request, unless `check` throws. Its result rejects if the gateway
   * refuses it.
   */
  submit(frame: Upstream, options: SubmitOptions = {}): Request {
    if (this.#closedBy) throw this.#closedBy;
    if (this.#journal.isKept) normalizeJson(frame);
    const bytes = this.check(frame);
    const state = copyJson(options.state);
    const request: Request = {
      // V8 gives each object that begins with a spread a shape of its own,
      // which makes searching the queue slow.
      frame,
      ...options,
      state,
      hasState: state !== undefined || undefined,
      expiry: options.ttlSeconds ? new Expiry(options.ttlSeconds) : undefined,
      id: 0,
      bytes,
      result: deferred(),
      phase: "waiting",
      copies: 0,
      age: 0,
    };
    this.#startCountdown(request);
    if (request.isUrgent && this.#nextId > 0) {
      this.#dropOvertaken(request);
      this.#admit(request);
    } else if (request.latestOf !== undefined) {
      this.#queueLatest(request, request.latestOf);
    } else {
      this.#waiting.push(request);
      if (this.#waiting.length === 1) this.#admitWaiting();
    }
    return request;
  }

  /**
   * Returns a request's size in bytes. Throws if it is too large, or fails
   * `validate`.
   */
  check(frame: Upstream): number {
    keepData(frame);
    validate(frame);
    const bytes = this.#owner.measure({
      ...frame,
      ackId: Number.MAX_SAFE_INTEGER,
      ...(frame.type === "sendToGroup" && { ageSeconds: frame.ttlSeconds }),
    });
    const max = this.#owner.messageBytesMax();
    if (bytes > max) throw new RefusedError("BadRequest", tooLarge(bytes, max));
    return bytes;
  }

  /**
   * Returns true if a request would have to wait for a place. Throws as
   * `check` does.
   */
  wouldWait(frame: Upstream, { latestOf }: SubmitOptions): boolean {
    const bytes = this.check(frame);
    if (latestOf === undefined) return !this.#hasCapacity(bytes);
    const replaced = this.#replaceable(latestOf);
    if (!replaced) return !this.#hasCapacity(bytes);
    return (
      replaced.phase === "waiting" ||
      this.#used.bytes - replaced.bytes + bytes > OUTSTANDING_BYTES_MAX ||
      this.#waiting.some((other) => publishesTo(other, latestOf))
    );
  }

  async capacity(): Promise<void> {
    if (this.#closedBy) throw this.#closedBy;
    if (this.#hasCapacity(1)) return;
    const waiter = deferred();
    this.#capacityWaiters.push(waiter);
    return waiter.promise;
  }

  /** Returns the outstanding requests that match. */
  filter(matches: (frame: Upstream) => boolean): Request[] {
    return this.#outstanding.filter(({ frame }) => matches(frame));
  }

  /** Starts sending, because the session has a socket. */
  attach(): void {
    this.#isAttached = true;
    this.#sendReady();
  }

  /** Stops sending, because the socket has ended. */
  detach(): void {
    this.#isAttached = false;
    clearTimeout(this.#retryTimer);
    this.#retryTimer = undefined;
    for (const request of [...this.#outstanding]) {
      if (request.scope === "socket") {
        this.fail(request, new SessionLostError());
      } else if (request.phase !== "storing" && request.phase !== "held") {
        request.phase = "ready";
      }
    }
  }

  onAck(ackId: number, response: Response): void {
    const request = this.#outstanding.find(
      ({ frame, phase }) => frame.ackId === ackId && phase === "sent",
    );
    if (!request) return;
    const name = response.error?.name;
    // For an event, `InternalServerError` is the failure of the application's
    // own handler, which has been retried already.
    const isTemporary =
      name === "TooManyRequests" ||
      (name === "InternalServerError" && request.frame.type !== "event");
    // The refusal of a stream's start comes with its `streamClosed`.
    if (isTemporary && startedStreamOf(request.frame) === undefined) {
      if (name === "TooManyRequests") request.copies--;
      return this.retry(request);
    }
    if (name === "Expired" && request.latestOf !== undefined) {
      return this.finish(request, { dropped: true });
    }
    // An earlier attempt at the same input has succeeded, whatever its outputs.
    const isUsed = name === "PayloadMismatch" || name === "AlreadyUsed";
    const isDuplicate =
      name === "Duplicate" || (isUsed && ackId >= INPUT_ACK_ID_BASE);
    const outcome = isDuplicate
      ? { ...response, error: undefined, duplicate: true }
      : response;
    if (!this.#owner.intercept(request, outcome)) this.finish(request, outcome);
  }

  /** Keeps a refused request outstanding, until `repeat` or `finish`. */
  hold(request: Request): void {
    request.phase = "held";
    request.copies = 0;
  }

  /** Sends a request again as a new one, unless it has ended. */
  repeat(request: Request): void {
    if (!this.#remove(request)) return;
    if (request.copies > 0) request.wasUndone = true;
    request.copies = 0;
    this.#admit(request);
  }

  /**
   * Sends a request again after a delay, in order with the others that were
   * refused.
   */
  retry(request: Request): void {
    request.phase = "refused";
    this.#repeatOpposites(request);
    this.#retryTimer ??= setTimeout(() => {
      this.#retryTimer = undefined;
      for (const one of this.#outstanding) {
        if (one.phase === "refused") one.phase = "ready";
      }
      this.#sendReady();
    }, backoff(this.#retries++));
    // Only publishes wait behind a refusal, so others need not wait any more.
    if (request.latestOf !== undefined) this.#sendReady();
  }

  /** Ends a request with the gateway's final response. */
  finish(request: Request, response: Response): void {
    const { error } = response;
    if (!error && isPlainPublish(request)) this.#markOvertaken(request);
    if (!this.#remove(request)) return;
    if (!this.#retryTimer && !request.isUrgent) this.#retries = 0;
    if (error) {
      request.result.reject(failureOf(error, response.position));
    } else {
      if (request.state !== undefined) {
        this.#journal.set(STATE_KEY, request.state);
      }
      request.onSuccess?.();
      request.result.resolve(response);
    }
    this.#owner.onOutcome(request, response);
    const isAwaited =
      request.isRejoin ||
      request.latestOf !== undefined ||
      startedStreamOf(request.frame) !== undefined;
    if (isAwaited) this.#sendReady();
    this.#admitWaiting();
  }

  /**
   * Ends a request without a response, whether it is outstanding or waiting.
   */
  fail(request: Request, error: unknown): void {
    this.#withdraw(request);
    request.result.reject(error);
    this.#admitWaiting();
  }

  /**
   * Ends the outstanding and the waiting requests that match, and returns the
   * outstanding ones.
   */
  failAll(matches: (request: Request) => boolean, error: unknown): Request[] {
    const outstanding = this.#outstanding.filter(matches);
    const waiting = this.#waiting.filter(matches);
    this.#waiting = this.#waiting.filter((request) => !matches(request));
    for (const request of outstanding) this.#remove(request);
    for (const request of [...outstanding, ...waiting]) {
      request.expiry?.unwatch();
      request.result.reject(error);
    }
    this.#admitWaiting();
    return outstanding;
  }

  /**
   * Fails the requests that may have taken effect in the lost session, and
   * returns them. The others go to the next session, and so do those that are
   * safe to repeat: joins, leaves, and each group's newest publish with
   * `latest`. Streams end with their session.
   */
  onSessionLost(): Request[] {
    const rejoins = this.#outstanding.filter(({ isRejoin }) => isRejoin);
    if (rejoins.length > SLOW_REJOINS_MAX) this.#rejoinsMax = SLOW_REJOINS_MAX;
    for (const values of this.#latest()) {
      this.#drop(values.slice(0, -1));
    }
    const isRepeatable = (request: Request) =>
      isJoinOrLeave(request) || request.latestOf !== undefined;
    const isUnknown = (request: Request) =>
      request.copies > 0 && !isRepeatable(request);
    const isOver = (request: Request) =>
      isUnknown(request) ||
      request.isRejoin ||
      streamIdOf(request.frame) !== undefined;
    const failed = this.failAll(isOver, new SessionLostError());
    for (const request of [...this.#outstanding, ...this.#waiting]) {
      this.#carryOver(request);
    }
    return failed.filter((request) => isUnknown(request) && !request.scope);
  }

  /** See `Request.isInterrupted`. */
  markInterrupted(join: Request): void {
    join.isInterrupted = true;
    this.#store(join);
  }

  /**
   * Closes the gaps between the ack ids that a new session inherits. Its
   * tombstone keeps only a few ranges, and would lose the oldest requests.
   */
  onSession(): void {
    this.#expireOverdue();
    const numbered = this.#outstanding.filter(
      ({ frame }) => frame.ackId !== undefined,
    );
    let ackId = this.#nextAckId - numbered.length;
    this.#freeAckIds = [];
    for (const request of numbered) {
      if (request.frame.ackId !== ackId) {
        request.frame.ackId = ackId;
        this.#store(request);
      }
      request.unsentAckId = ackId++;
    }
  }

  /** Fails all requests and forgets the state, which are another user's. */
  disown(error: Error): void {
    for (const values of this.#latest()) this.#drop(values);
    this.failAll(() => true, error);
    this.#journal.set(STATE_KEY, undefined);
  }

  /**
   * See `WatchedRequests.ageRequests`. An event waits for its handler, and so
   * do the requests behind it.
   */
  age(): { any: number; prompt: number } {
    const oldest = { any: 0, prompt: 0 };
    let isBehindEvent = false;
    for (const request of this.#outstanding) {
      if (request.phase !== "sent") continue;
      isBehindEvent ||= request.frame.type === "event";
      // The wait for the handler must not count once the event has been
      // answered.
      request.age = isBehindEvent ? 0 : request.age + 1;
      oldest.any = isBehindEvent ? Infinity : Math.max(oldest.any, request.age);
      if (request.frame.type !== "invoke") {
        oldest.prompt = Math.max(oldest.prompt, request.age);
      }
    }
    return oldest;
  }

  /**
   * Rejects all requests. With `keep`, they stay in the store for the next
   * client.
   */
  close(error: Error, keep: boolean): void {
    this.#closedBy = error;
    clearTimeout(this.#retryTimer);
    for (const waiter of this.#capacityWaiters.splice(0)) waiter.reject(error);
    const unknown = interruptedBy(error);
    for (const { copies, result } of this.#outstanding) {
      if (keep || copies > 0) result.reject(unknown);
    }
    if (keep) {
      for (const request of this.#outstanding.splice(0)) {
        request.expiry?.unwatch();
      }
    }
    this.failAll(() => true, error);
  }

  /** Makes a request of the lost session ready for the next. */
  #carryOver(request: Request): void {
    request.copies = 0;
    this.#startCountdown(request);
    const { frame } = request;
    if (frame.type !== "transaction" || frame.sequenceId === undefined) return;
    // The next session numbers its messages anew.
    delete frame.sequenceId;
    if (request.phase === "waiting") return;
    frame.ackId = this.#nextAckId++;
    this.#nextId++;
    this.#journal.set(NEXT_ID_KEY, this.#nextId);
    this.#store(request);
  }

  /**
   * Returns each group's publishes with `latest`. The first is in flight, and
   * the second waits for its outcome.
   */
  #latest(): Iterable<Request[]> {
    const groups = new Map<string, Request[]>();
    for (const request of [...this.#outstanding, ...this.#waiting]) {
      const group = request.latestOf;
      if (group === undefined) continue;
      groups.set(group, [...(groups.get(group) ?? []), request]);
    }
    return groups.values();
  }

  /** Returns the value that waits behind the group's one in flight. */
  #replaceable(group: string): Request | undefined {
    const isOfGroup = ({ latestOf }: Request) => latestOf === group;
    const outstanding = this.#outstanding.filter(isOfGroup);
    const [, second] = [...outstanding, ...this.#waiting.filter(isOfGroup)];
    return second;
  }

  /**
   * A value inherits the turn of the one that it replaces. At the end of a long
   * queue, each would be replaced before it got a place.
   */
  #queueLatest(request: Request, group: string): void {
    const replaced = this.#replaceable(group);
    let turn = this.#waiting.length;
    if (replaced) {
      turn = 0;
      for (const [index, other] of this.#waiting.entries()) {
        if (publishesTo(other, group)) turn = index + 1;
      }
    }
    this.#waiting.splice(turn, 0, request);
    if (replaced) this.#drop([replaced]);
    this.#admitWaiting();
  }

  /**
   * An urgent request passes the values that wait for a place. Those of its own
   * groups would arrive after it, although they are older.
   */
  #dropOvertaken(urgent: Request): void {
    const overtaken = this.#waiting.filter(
      ({ latestOf }) => latestOf !== undefined && publishesTo(urgent, latestOf),
    );
    if (overtaken.length === 0) return;
    this.#drop(overtaken);
    this.#admitWaiting();
  }

  /** Notes that `later` has taken effect before the publishes ahead of it. */
  #markOvertaken(later: Request): void {
    const index = this.#outstanding.indexOf(later);
    for (const request of this.#outstanding.slice(0, Math.max(index, 0))) {
      if (!isPlainPublish(request) || request.isOvertaken) continue;
      request.isOvertaken = true;
      this.#store(request);
    }
  }

  /** Gives up publishes with `latest`. */
  #drop(requests: Request[]): void {
    for (const request of requests) {
      this.#withdraw(request);
      request.result.resolve({ dropped: true });
    }
  }

  #startCountdown(request: Request): void {
    request.expiry?.watch(() => {
      this.#expire(request);
      if (request.latestOf !== undefined) this.#sendReady();
    });
  }

  /** After a sleep, the timers are late. */
  #expireOverdue(): void {
    const overdue = this.#outstanding.filter(({ expiry }) => expiry?.isOverdue);
    for (const request of overdue) this.#expire(request);
  }

  /** A request that was made without a session has not met the limit yet. */
  #refuseOversized(): void {
    const max = this.#owner.messageBytesMax();
    const oversized = this.#outstanding.filter(
      ({ bytes, copies }) => bytes > max && copies === 0,
    );
    for (const request of oversized) {
      const message = tooLarge(request.bytes, max);
      this.finish(request, { error: { name: "BadRequest", message } });
    }
  }

  #expire(request: Request): void {
    if (request.latestOf === undefined) {
      const reason = "ttlSeconds ran out before the message could be sent";
      return this.fail(request, new RefusedError("Expired", reason));
    }
    this.#drop([request]);
    this.#admitWaiting();
  }

  #hasCapacity(bytes: number): boolean {
    return this.#waiting.length === 0 && this.#fits(bytes);
  }

  #fits(bytes: number): boolean {
    if (this.#nextId === 0) return false;
    const { count, bytes: used } = this.#used;
    if (count === 0) return true;
    return (
      count < this.#maxOutstanding && used + bytes <= OUTSTANDING_BYTES_MAX
    );
  }

  #admitWaiting(): void {
    while (this.#waiting[0] && this.#fits(this.#waiting[0].bytes)) {
      this.#admit(this.#waiting.shift()!);
    }
    if (this.#hasCapacity(1)) {
      for (const waiter of this.#capacityWaiters.splice(0)) waiter.resolve();
    }
  }

  #admit(request: Request): void {
    const { frame } = request;
    const input = frame.type === "transaction" ? frame.sequenceId : undefined;
    request.id = this.#nextId++;
    if (frame.type !== "invoke" && !("streamId" in frame)) {
      if (input === undefined) {
        frame.ackId = this.#freeAckIds.shift() ?? this.#nextAckId++;
        request.unsentAckId = frame.ackId;
      } else {
        frame.ackId = INPUT_ACK_ID_BASE + input;
      }
    }
    if (request.state !== undefined && !request.input) {
      this.#journal.set(STATE_KEY, request.state);
      request.state = undefined;
    }
    this.#journal.set(NEXT_ID_KEY, this.#nextId);
    this.#store(request);
    this.#place(request);
    request.onAdmit?.();
    this.#sendWhenStored(request);
    if (request.isRejoin) this.#repeatOpposites(request);
  }

  /**
   * The last of a group's joins and leaves must be executed last. Say that a join
   * is about to be sent, and a leave behind it has been sent already. The gateway
   * would take that leave for a duplicate, so it is sent as a new request.
   */
  #repeatOpposites(request: Request): void {
    if (!isJoinOrLeave(request)) return;
    const later = this.#outstanding.slice(this.#outstanding.indexOf(request));
    let opposites: Request[] = [];
    for (const other of later.filter(isJoinOrLeave)) {
      if (areOpposite(other, request)) opposites.push(other);
      else if (groupOf(other) === groupOf(request)) opposites = [];
    }
    if (opposites.every(({ copies }) => copies === 0)) return;
    for (const opposite of opposites) this.repeat(opposite);
  }

  #sendWhenStored(request: Request): void {
    request.phase = "storing";
    this.#journal.flush().then(() => {
      request.phase = "ready";
      this.#sendReady();
    }, ignore);
  }

  #store(request: Request): void {
    if (request.scope) return;
    const { frame, state, input, isUrgent, latestOf, ttlSeconds } = request;
    const record: StoredRequest = {
      frame,
      state,
      input,
      isUrgent,
      latestOf,
      ttlSeconds,
      endsAt: request.expiry?.endsAt,
      hasState: request.hasState,
      isOvertaken: request.isOvertaken,
      isInterrupted: request.isInterrupted,
      wasUndone: request.wasUndone,
    };
    this.#journal.set(KEY_PREFIX + request.id, record, recordToJson);
  }

  #place(request: Request): void {
    let index = this.#outstanding.length;
    if (request.isRejoin) {
      index = this.#outstanding.filter(({ isRejoin }) => isRejoin).length;
    }
    this.#outstanding.splice(index, 0, request);
    this.#charge(request, 1);
  }

  /** Removes a request, whether it is outstanding or waiting. */
  #withdraw(request: Request): void {
    request.expiry?.unwatch();
    if (this.#remove(request)) return;
    const index = this.#waiting.indexOf(request);
    if (index >= 0) this.#waiting.splice(index, 1);
  }

  #remove(request: Request): boolean {
    const index = this.#outstanding.indexOf(request);
    if (index < 0) return false;
    this.#outstanding.splice(index, 1);
    this.#charge(request, -1);
    if (request.unsentAckId) this.#freeAckIds.push(request.unsentAckId);
    if (!request.scope) this.#journal.set(KEY_PREFIX + request.id, undefined);
    return true;
  }

  #charge({ isUrgent, bytes }: Request, sign: 1 | -1): void {
    if (isUrgent) return;
    this.#used.count += sign;
    this.#used.bytes += sign * bytes;
  }

  #sendReady(): void {
    this.#expireOverdue();
    if (!this.#isAttached) return;
    this.#refuseOversized();
    const order = new SendingOrder(this.#rejoinsMax);
    for (const request of [...this.#outstanding]) {
      // A listener of `frame` may have stopped the client.
      if (!this.#isAttached) return;
      if (order.holds(request)) continue;
      if (request.phase === "ready") this.#send(request);
    }
  }

  #send(request: Request): void {
    const { frame, expiry } = request;
    expiry?.unwatch();
    request.unsentAckId = undefined;
    request.phase = "sent";
    request.age = 0;
    const isRepeat = request.copies > 0;
    if (!isRepeat) request.sentAt = now();
    request.copies++;
    const ageSeconds = expiry?.ageSeconds;
    const aged = ageSeconds ? { ...frame, ageSeconds } : frame;
    this.#owner.send(aged, isRepeat);
  }
}

/** Returns the error for a response that is not a success. */
export function failureOf(
  { name, message = "" }: NonNullable<Response["error"]>,
  position?: string,
): RefusedError | OutcomeUnknownError {
  if (name !== "AlreadyUsed") return new RefusedError(name, message, position);
  const error = new OutcomeUnknownError(`${name}: ${message}`);
  return Object.assign(error, { code: name });
}

function recordToJson(record: StoredRequest): string {
  return stringifyWith(record, "frame", frameToJson(record.frame));
}

function tooLarge(bytes: number, max: number): string {
  return `the request has ${bytes} bytes, and the gateway's message_bytes_max allows ${max}`;
}
