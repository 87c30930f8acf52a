/** The rules by which a request waits for earlier ones in the queue. */
import {
  areOpposite,
  groupsOf,
  isJoinOrLeave,
  isOrderedPublish,
  type Request,
  startedStreamOf,
} from "./request.js";

/** One pass through the queue. */
export class SendingOrder {
  /** How many more rejoins may be in flight. */
  #rejoinsLeft: number;
  /** The streams whose start has no ack. */
  readonly #starting = new Set<string | undefined>();
  /** The groups whose *value*, a publish with `latest`, has no outcome yet. */
  readonly #busy = new Set<string>();
  /** The joins and leaves that were refused for now, or wait behind such a one. */
  readonly #stalled: Request[] = [];
  #isBehindRefusal = false;
  /** True once a plain request has to wait for such a value. */
  #isBehindValue = false;

  constructor(rejoinsMax: number) {
    this.#rejoinsLeft = rejoinsMax;
  }

  /** Returns true if a request has to wait. Call it for each, oldest first. */
  holds(request: Request): boolean {
    const { frame } = request;
    // Rejoins come first in the queue, and nothing may overtake them.
    if (request.isRejoin) this.#rejoinsLeft--;
    if (this.#rejoinsLeft < 0) return true;

    if (isJoinOrLeave(request) && this.#waitsForOpposite(request)) return true;

    // A stream's parts and end wait for the ack of its start. Their responses
    // could otherwise not be told from those of an earlier stream with that id.
    if ("streamId" in frame && this.#starting.has(frame.streamId)) return true;
    this.#starting.add(startedStreamOf(frame));

    // Publishes wait behind a refused one, because the gateway keeps its place
    // only for a while. Other requests go on, because the refusal may last until
    // a worker has made room.
    const isOrdered = isOrderedPublish(request);
    if (isOrdered && request.phase === "refused") this.#isBehindRefusal = true;
    if (this.#isBehindRefusal) return isOrdered;

    return this.#waitsForValue(request);
  }

  /** The retry of a refused join would undo a later leave, and vice versa. */
  #waitsForOpposite(request: Request): boolean {
    const waits = this.#stalled.some((other) => areOpposite(other, request));
    if (waits || request.phase === "refused") this.#stalled.push(request);
    return waits;
  }

  /**
   * A publish waits for the outcome of its group's earlier values, also of one
   * in flight: a new session would send that again, and so put it last.
   */
  #waitsForValue(request: Request): boolean {
    const groups = groupsOf(request);
    if (request.isUrgent && groups.length === 0) return false;
    if (this.#isBehindValue) return true;
    const isBusy = groups.some((group) => this.#busy.has(group));
    // Plain requests keep their order, so all wait behind one that does.
    if (request.latestOf === undefined) this.#isBehindValue = isBusy;
    else this.#busy.add(request.latestOf);
    return isBusy;
  }
}
