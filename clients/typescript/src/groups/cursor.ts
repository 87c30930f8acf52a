/**
 * How far the client has read one group, and so which of the session's messages are
 * new. All readers of the group share it.
 *
 * Within a session, sequence ids bring every message. When the client may have missed
 * some, the cursor is *behind*, and the client *continues* the group:
 *
 * 1. It drops the group's live messages, which would overtake the missed ones.
 * 2. It joins again, with a rewind that starts at the cursor's place.
 * 3. The ack says after which sequence id to stop dropping (`rewoundAfter`), and
 *    whether history had every missed message (`complete`).
 */
import type { Response } from "../wire/frames.js";
import {
  isBeyond,
  parsePosition,
  type Place,
  placeAfter,
  type Position,
} from "./place.js";
import type { Arrival, Reader } from "./reader.js";

/** The place is stored apart, when its message is processed. */
export type StoredCursor = Pick<
  Cursor,
  "isBehind" | "continuedAfter" | "askedAfter" | "staleThrough"
>;

/** A rewind that bypasses the cursor, because other readers are further on. */
interface OwnRewind {
  /** Its messages follow this sequence id, and precede this revision. */
  readonly after: number;
  readonly revision: number;
  /** Absent if nobody wants the messages. */
  readonly reader: Reader | undefined;
  /** How many of them have yet to arrive. */
  left: number;
}

export class Cursor {
  /** Absent without history, or while it is not known. */
  place: Place | undefined;
  isBehind = false;
  /** The `rewoundAfter` of this session's last continuation. */
  continuedAfter = 0;
  /** That of the last rewind which has moved the place back. */
  askedAfter = 0;
  /** The messages up to this sequence id may be from before a leave. */
  staleThrough = 0;
  #lastDropped = 0;
  /** Oldest first. */
  #rewinds: OwnRewind[] = [];

  get stored(): StoredCursor {
    const { isBehind, continuedAfter, askedAfter, staleThrough } = this;
    return { isBehind, continuedAfter, askedAfter, staleThrough };
  }

  /** True if it has something to say about a message after this sequence id. */
  mattersAfter(sequenceId: number): boolean {
    const { continuedAfter, askedAfter, staleThrough } = this;
    return Math.max(continuedAfter, askedAfter, staleThrough) > sequenceId;
  }

  // Messages

  /** Returns the reader's own rewind that a message is part of, and counts it there. */
  takeRewound({ frame, position }: Arrival): OwnRewind | undefined {
    const rewinds = this.#rewinds;
    while (rewinds[1] && rewinds[1].after < frame.sequenceId) rewinds.shift();
    const [rewind] = rewinds;
    if (!rewind || frame.sequenceId <= rewind.after) return undefined;
    if (!rewind.left || !position || position.revision > rewind.revision) {
      // The rewind is over, or a live message shows that its rest has expired.
      rewinds.shift();
      return undefined;
    }
    rewind.left--;
    return rewind;
  }

  /** True if nothing tells whether the message precedes a leave or follows it. */
  isStale({ frame, position }: Arrival): boolean {
    return frame.sequenceId <= this.staleThrough && !(position && this.place);
  }

  /** True if the message is a repeat, or if a continuation answers for it. */
  covers({ frame, position }: Arrival): boolean {
    const { place } = this;
    if (frame.sequenceId <= this.continuedAfter) return true;
    if (place && this.isBehind) return true;
    if (frame.sequenceId <= this.askedAfter) return false;
    return place !== undefined && !!position && !isBeyond(position, place);
  }

  /** Moves the place over a message. Returns false if the message is not new. */
  advance(arrival: Arrival): boolean {
    const { frame, position } = arrival;
    if (this.covers(arrival)) {
      this.#lastDropped = frame.sequenceId;
      return false;
    }
    if (position && frame.sequenceId > this.askedAfter) {
      this.place = placeAfter(position, this.place);
    }
    return true;
  }

  // Acks

  /** Starts anew at a join, or at the first message of its `rewind`. */
  startAt(ack: Response, rewind: string | undefined): void {
    const join = positionOf(ack);
    this.isBehind = false;
    this.place = join && ack.rewound ? { ...join, rewind } : join;
    if (!ack.rewound) return;
    this.askedAfter = ack.rewoundAfter ?? 0;
    this.#rewinds = this.#rewinds.filter(
      ({ after }) => after > this.askedAfter,
    );
  }

  /** Notes that a join's rewind is only for `reader`. */
  addRewind(ack: Response, reader?: Reader): void {
    const { rewound: left, rewoundAfter: after = 0 } = ack;
    const revision = positionOf(ack)?.revision;
    if (!left || !revision) return;
    this.#rewinds.push({ after, revision, reader, left });
    this.#rewinds.sort((one, other) => one.after - other.after);
  }

  /** Forgets the readers' own rewinds, and returns the readers that lack a part. */
  interruptRewinds(): Reader[] {
    const unfinished = this.#rewinds.splice(0).filter(({ left }) => left > 0);
    return unfinished.flatMap(({ reader }) => reader ?? []);
  }

  /**
   * Takes the ack of a continuation. Stays behind if it may have dropped some of the
   * rewind, which comes first if an earlier try has taken effect.
   */
  continueAt(ack: Response): void {
    const { rewound, rewoundAfter } = ack;
    if (ack.duplicate || this.#lastDropped > (rewoundAfter ?? Infinity)) return;
    const join = positionOf(ack);
    this.isBehind = false;
    this.continuedAfter = rewoundAfter ?? 0;
    if (!rewound) {
      this.place = join;
    } else if (join && this.place?.epoch === join.epoch) {
      this.place = { ...this.place, seen: join.revision };
    }
  }

  /** Takes the place from a join that has overtaken none of the group's messages. */
  moveTo(ack: Response): void {
    const join = positionOf(ack);
    if (!join || !this.place || isBeyond(join, this.place)) this.place = join;
  }

  // Sessions

  onSessionLost(): void {
    this.continuedAfter = 0;
    this.askedAfter = 0;
    this.staleThrough = 0;
    this.#lastDropped = 0;
  }

  /** The session's messages after `storedId` come again, and the place is as it was then. */
  onRestored(storedId: number): void {
    const precedesRewind = storedId < this.askedAfter;
    if (precedesRewind && !this.place?.rewind) this.place = undefined;
  }
}

/** Returns where a join has taken effect, if its group has history. */
export function positionOf({ position }: Response): Position | undefined {
  return position === undefined ? undefined : parsePosition(position);
}
