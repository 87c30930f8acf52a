/**
 * Learns what became of a lost session's unanswered requests. The session has
 * left a tombstone with the ack ids that it executed, and the gateway shows that
 * to each resume. So to ask is to resume, with the usual retries.
 *
 * The client has the gateway forget a tombstone before it resends anything. An
 * older copy of the store then finds none, and its requests reject with
 * `SessionLostError` instead of being published twice. That can't protect a copy
 * from before the first connection, which has no session to ask about.
 */
import { SessionLostError } from "../base/errors.js";
import type { SocketEnd } from "../link/connection.js";
import type { Session } from "../link/session.js";
import type { ErrorDetail, Tombstone } from "../wire/frames.js";
import { CLOSE_UNREADABLE } from "../wire/socket.js";
import { isJoinOrLeave, type Request, startedStreamOf } from "./request.js";
import type { Requests } from "./requests.js";

/** After `Stale`, a worker leaves the job to its next attempt. */
const NOT_EXECUTED = {
  name: "Stale",
  message: "the session ended before the job was settled",
};

export class Tombstones {
  readonly #session: Session;
  readonly #requests: Requests;
  /** The reason of a 1008 without a tombstone, until a socket has a session. */
  firstReason: string | undefined;
  /**
   * Set from a close for an unreadable frame until a socket has a session. Any
   * request that was sent may be the cause, and would end the next session too.
   */
  #refusal: ErrorDetail | undefined;

  constructor(session: Session, requests: Requests) {
    this.#session = session;
    this.#requests = requests;
  }

  onSocketEnd({ code, reason }: SocketEnd): void {
    if (!CLOSE_UNREADABLE.includes(code)) return;
    const message = `the gateway could not read this or another request, and ended the session with ${code}: ${reason}`;
    this.#refusal = { name: "BadRequest", message };
  }

  /**
   * Takes the end of a socket with 1008. Returns true if the client must resume
   * before it gives the session up. The socket that had the session gets no
   * tombstone, and if that ends before its first frame, it looks like a refused
   * resume. So only the second 1008 in a row shows that there is none.
   */
  mustAsk({ tombstone, reason }: SocketEnd): boolean {
    if (tombstone || this.firstReason !== undefined) return false;
    if (!this.#session.current) return false;
    this.firstReason = reason;
    return true;
  }

  /** True if a tombstone would decide any of the outstanding requests. */
  get coversAny(): boolean {
    return this.#covered().length > 0;
  }

  /** Fails the requests that a tombstone would decide. */
  giveUp(): void {
    this.#requests.failAll(isCovered, new SessionLostError());
  }

  onAttached(): void {
    this.firstReason = undefined;
    this.#refusal = undefined;
  }

  /**
   * Ends the requests whose outcome is known, and leaves `copies` at 0 in those
   * that the next session can send.
   */
  onSessionLost(tombstone: Tombstone | undefined): void {
    if (tombstone) this.#apply(tombstone);
    const joins = this.#requests.filter(({ type }) => type === "joinGroup");
    for (const join of joins) {
      if (mayHaveArrived(join, tombstone)) this.#requests.markInterrupted(join);
    }
    const error = this.#refusal;
    if (!error) return;
    // The next session would otherwise repeat joins, leaves and publishes with
    // `latest`, whatever the tombstone says.
    for (const request of [...this.#requests.outstanding]) {
      if (request.copies === 0 || request.isRejoin) continue;
      if (request.latestOf !== undefined) {
        this.#requests.fail(request, new SessionLostError());
      } else if (isJoinOrLeave(request) && !wasExecuted(request, tombstone)) {
        this.#requests.finish(request, { error });
      }
    }
  }

  #apply(tombstone: Tombstone): void {
    const known = this.#covered().filter(
      ({ frame }) => frame.ackId! >= tombstone.knownFrom,
    );
    const unexecuted = [];
    for (const request of known) {
      if (wasExecuted(request, tombstone)) {
        this.#requests.finish(request, { duplicate: true });
      } else {
        unexecuted.push(request);
      }
    }

    // Only now is it known which of these were overtaken.
    for (const request of unexecuted) {
      if (settlesJob(request) && request.copies > 0) {
        this.#requests.finish(request, { error: NOT_EXECUTED });
      } else if (this.#refusal && request.copies > 0) {
        this.#requests.finish(request, { error: this.#refusal });
      } else if (request.isOvertaken) {
        // A resend would reorder, so it fails with those that may have taken
        // effect.
        request.copies = 1;
      } else {
        request.copies = 0;
      }
    }
  }

  #covered(): Request[] {
    return this.#requests.outstanding.filter(isCovered);
  }
}

/**
 * Whether a tombstone decides a request. The ack id of a transaction with an
 * input is too high for one, and a request with a scope has an owner that
 * repeats it.
 */
function isCovered({ frame, scope }: Request): boolean {
  if (frame.type === "transaction") return frame.sequenceId === undefined;
  if (frame.type === "settle") return !scope;
  return frame.type === "sendToGroup" && startedStreamOf(frame) === undefined;
}

function wasExecuted({ frame }: Request, tombstone?: Tombstone): boolean {
  const ackId = frame.ackId!;
  const ranges = tombstone?.executed ?? [];
  return ranges.some(([first, last]) => first <= ackId && ackId <= last);
}

/**
 * A tombstone does not list a refused request, so a later request counts too. A
 * handle of a token's group reads from its join on, even if that is refused.
 */
function mayHaveArrived(request: Request, tombstone?: Tombstone): boolean {
  if (request.copies === 0) return false;
  const ackId = request.frame.ackId!;
  if (!tombstone || ackId < tombstone.knownFrom) return true;
  const ranges = tombstone.executed ?? [];
  return ranges.some(([, last]) => last >= ackId);
}

function settlesJob({ frame }: Request): boolean {
  if (frame.type === "transaction") return frame.settle.length > 0;
  return frame.type === "settle";
}
