/**
 * The requests that have no outcome yet. Each is stored, then sent, and after
 * every resume sent again: in the same order, and under the same id, so that
 * the gateway executes it once.
 */
import { backoff, type Deferred, deferred, ignore } from "./async.js";
import { RefusedError, SessionLostError } from "./errors.js";
import type { Response, Upstream } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import { copyJson } from "./payload.js";
import { check, validate } from "./validation.js";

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

const KEY_PREFIX = "request/";
const NEXT_ID_KEY = "nextId";
export const STATE_KEY = "state";

export interface SubmitOptions {
  /**
   * The application's state, to be stored with the request. For a transaction
   * with an input, it is stored with its success.
   */
  state?: unknown;
  /**
   * Exempt from the limits. A worker must be able to settle while its publishes
   * are held back by the queue that it drains.
   */
  isUrgent?: boolean;
  /**
   * Goes before all other requests, because it restores a group of a lost
   * session.
   */
  isRejoin?: boolean;
  /**
   * How long the request is worth sending, if not for as long as the session.
   * Such a request is not stored.
   */
  scope?: "socket" | "process";
  /**
   * Called when the request gets its place. Changes to the journal are stored
   * in the same write as the request.
   */
  onAdmit?(): void;
  /** Called with the successful response, before the next frame is handled. */
  onSuccess?(): void;
}

/** The part of a request that is stored. */
interface StoredRequest extends Pick<
  SubmitOptions,
  "state" | "isUrgent" | "isRejoin"
> {
  frame: Upstream;
}

export interface Request extends StoredRequest, SubmitOptions {
  id: number;
  bytes: number;
  result: Deferred<Response>;
  phase: "waiting" | "storing" | "ready" | "sent" | "refused" | "held";
  /** The copies that were written to a socket and may have taken effect. */
  copies: number;
  /** The ticks since it was sent on this socket. */
  age: number;
}

export interface RequestsOwner {
  send(frame: Upstream, isRepeat: boolean): void;
  /** Returns the size of the frame on the wire, in bytes. */
  measure(frame: Upstream): number;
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
  readonly #limits: { outstanding: number; messageBytes: number };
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
  #isAttached = false;
  #retryTimer: ReturnType<typeof setTimeout> | undefined;
  #retries = 0;
  #closedBy: Error | undefined;

  constructor(
    journal: Journal,
    owner: RequestsOwner,
    limits: { outstanding: number; messageBytes: number },
  ) {
    this.#journal = journal;
    this.#owner = owner;
    this.#limits = limits;
  }

  get count(): number {
    return this.#outstanding.length;
  }

  get nextId(): number {
    return this.#nextId;
  }

  /**
   * Takes over the stored requests, and returns them. If there is a session,
   * each may have been sent.
   */
  restore(stored: Stored, hasSession: boolean): Request[] {
    const restored = stored
      .list<StoredRequest>(KEY_PREFIX)
      .map(([id, record]): Request => {
        const bytes = this.#owner.measure(record.frame);
        return {
          ...record,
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
    }
    const nextId = stored.get<number>(NEXT_ID_KEY);
    this.#nextId = nextId === undefined ? 1 : nextId + RESTART_ID_GAP;
    this.#admitWaiting();
    return restored;
  }

  /**
   * Checks a request and queues it. Throws if it is invalid. Its result rejects
   * if the gateway refuses it.
   */
  submit(frame: Upstream, options: SubmitOptions = {}): Request {
    if (this.#closedBy) throw this.#closedBy;
    const bytes = this.check(frame);
    const state = copyJson(options.state);
    const request: Request = {
      ...options,
      state,
      frame,
      id: 0,
      bytes,
      result: deferred(),
      phase: "waiting",
      copies: 0,
      age: 0,
    };
    if (request.isUrgent && this.#nextId > 0) {
      this.#admit(request);
    } else {
      this.#waiting.push(request);
      if (this.#waiting.length === 1) this.#admitWaiting();
    }
    return request;
  }

  /**
   * Throws if a request is invalid, and otherwise returns its size in bytes.
   */
  check(frame: Upstream): number {
    validate(frame);
    const bytes = this.#owner.measure({
      ...frame,
      ackId: Number.MAX_SAFE_INTEGER,
    });
    check(
      bytes <= this.#limits.messageBytes,
      `the request has ${bytes} bytes, and may have ${this.#limits.messageBytes}`,
    );
    return bytes;
  }

  /** Returns true if a request of this size would not have to wait. */
  hasCapacity(bytes: number): boolean {
    return this.#waiting.length === 0 && this.#fits(bytes);
  }

  async capacity(): Promise<void> {
    if (this.#closedBy) throw this.#closedBy;
    if (this.hasCapacity(1)) return;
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
    // An earlier attempt at the same input has succeeded, with other outputs.
    const isDuplicate =
      name === "Duplicate" ||
      (name === "PayloadMismatch" && ackId >= INPUT_ACK_ID_BASE);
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
    request.copies = 0;
    this.#admit(request);
  }

  /**
   * Sends a request again after a delay, in order with the others that were
   * refused.
   */
  retry(request: Request): void {
    request.phase = "refused";
    this.#retryTimer ??= setTimeout(() => {
      this.#retryTimer = undefined;
      for (const one of this.#outstanding) {
        if (one.phase === "refused") one.phase = "ready";
      }
      this.#sendReady();
    }, backoff(this.#retries++));
  }

  /** Ends a request with the gateway's final response. */
  finish(request: Request, response: Response): void {
    if (!this.#remove(request)) return;
    if (!this.#retryTimer && !request.isUrgent) this.#retries = 0;
    const { error } = response;
    if (error) {
      request.result.reject(
        new RefusedError(error.name, error.message ?? "", response.position),
      );
    } else {
      if (request.state !== undefined) {
        this.#journal.set(STATE_KEY, request.state);
      }
      request.onSuccess?.();
      request.result.resolve(response);
    }
    this.#owner.onOutcome(request, response);
    if (startedStreamOf(request.frame) !== undefined) this.#sendReady();
    this.#admitWaiting();
  }

  /**
   * Ends a request without a response, whether it is outstanding or waiting.
   */
  fail(request: Request, error: unknown): void {
    if (!this.#remove(request)) {
      this.#waiting = this.#waiting.filter((other) => other !== request);
    }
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
      request.result.reject(error);
    }
    this.#admitWaiting();
    return outstanding;
  }

  /**
   * Fails the requests that may have taken effect in the lost session, and
   * returns them. The others, and joins and leaves, which are safe to repeat,
   * go to the next session. Streams end with their session.
   */
  onSessionLost(): Request[] {
    const isMembership = ({ frame }: Request) =>
      frame.type === "joinGroup" || frame.type === "leaveGroup";
    const isUnknown = (request: Request) =>
      request.copies > 0 && !isMembership(request);
    const isOver = (request: Request) =>
      isUnknown(request) ||
      request.isRejoin ||
      streamIdOf(request.frame) !== undefined;
    const failed = this.failAll(isOver, new SessionLostError());
    for (const request of [...this.#outstanding, ...this.#waiting]) {
      request.copies = 0;
      if (
        request.frame.type !== "transaction" ||
        request.frame.sequenceId === undefined
      ) {
        continue;
      }
      // The new session numbers its messages anew.
      delete request.frame.sequenceId;
      if (request.phase === "waiting") continue;
      request.frame.ackId = request.id;
      this.#store(request);
    }
    return failed.filter((request) => isUnknown(request) && !request.scope);
  }

  /** Fails all requests and forgets the state, which are another user's. */
  disown(error: Error): void {
    this.failAll(() => true, error);
    this.#journal.set(STATE_KEY, undefined);
  }

  /**
   * See `ConnectionOwner.ageRequests`. An event waits for its handler, and so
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
    if (keep) {
      for (const request of this.#outstanding.splice(0)) {
        request.result.reject(error);
      }
    }
    this.failAll(() => true, error);
  }

  #fits(bytes: number): boolean {
    if (this.#nextId === 0) return false;
    const { count, bytes: used } = this.#used;
    if (count === 0) return true;
    return (
      count < this.#limits.outstanding && used + bytes <= OUTSTANDING_BYTES_MAX
    );
  }

  #admitWaiting(): void {
    while (this.#waiting[0] && this.#fits(this.#waiting[0].bytes)) {
      this.#admit(this.#waiting.shift()!);
    }
    if (this.hasCapacity(1)) {
      for (const waiter of this.#capacityWaiters.splice(0)) waiter.resolve();
    }
  }

  #admit(request: Request): void {
    const { frame } = request;
    const input = frame.type === "transaction" ? frame.sequenceId : undefined;
    request.id = this.#nextId++;
    request.phase = "storing";
    if (frame.type !== "invoke" && !("streamId" in frame)) {
      frame.ackId =
        input === undefined ? request.id : INPUT_ACK_ID_BASE + input;
    }
    if (request.state !== undefined && input === undefined) {
      this.#journal.set(STATE_KEY, request.state);
      request.state = undefined;
    }
    this.#journal.set(NEXT_ID_KEY, this.#nextId);
    this.#store(request);
    this.#place(request);
    request.onAdmit?.();
    this.#journal.flush().then(() => {
      request.phase = "ready";
      this.#sendReady();
    }, ignore);
  }

  #store({ id, frame, state, isUrgent, isRejoin, scope }: Request): void {
    if (!scope) {
      this.#journal.set(KEY_PREFIX + id, {
        frame,
        state,
        isUrgent,
        isRejoin,
      } satisfies StoredRequest);
    }
  }

  #place(request: Request): void {
    if (request.isRejoin) this.#outstanding.unshift(request);
    else this.#outstanding.push(request);
    this.#charge(request, 1);
  }

  #remove(request: Request): boolean {
    const index = this.#outstanding.indexOf(request);
    if (index < 0) return false;
    this.#outstanding.splice(index, 1);
    this.#charge(request, -1);
    if (!request.scope) this.#journal.set(KEY_PREFIX + request.id, undefined);
    return true;
  }

  #charge({ isUrgent, bytes }: Request, sign: 1 | -1): void {
    if (isUrgent) return;
    this.#used.count += sign;
    this.#used.bytes += sign * bytes;
  }

  /**
   * The gateway keeps a refused publish's place only for a few seconds, so
   * later ones must not rely on that. A stream's parts and end wait for the ack
   * of its start, because their responses could not be told from those of an
   * earlier stream with that id.
   */
  #sendReady(): void {
    let isBehindRefusal = false;
    const starting = new Set<string | undefined>();
    for (const request of [...this.#outstanding]) {
      if ("streamId" in request.frame && starting.has(request.frame.streamId)) {
        continue;
      }
      starting.add(startedStreamOf(request.frame));
      const isOrdered =
        !request.isUrgent &&
        (request.frame.type === "sendToGroup" ||
          request.frame.type === "transaction");
      isBehindRefusal ||= isOrdered && request.phase === "refused";
      if (
        this.#isAttached &&
        request.phase === "ready" &&
        !(isOrdered && isBehindRefusal)
      ) {
        this.#send(request);
      }
    }
  }

  #send(request: Request): void {
    request.phase = "sent";
    request.age = 0;
    const isRepeat = request.copies > 0;
    request.copies++;
    this.#owner.send(request.frame, isRepeat);
  }
}

/** Returns the id of the stream that a frame starts, continues or ends. */
export function streamIdOf(frame: Upstream): string | undefined {
  return "streamId" in frame ? frame.streamId : startedStreamOf(frame);
}

/** Returns the id of the stream that a frame starts. */
export function startedStreamOf(frame: Upstream): string | undefined {
  return frame.type === "sendToGroup" ? frame.stream?.streamId : undefined;
}
