/** One reader of a group: which of the session's messages are new to it. */
import { randomId } from "../base/host.js";
import type { Request } from "../requests/request.js";
import type { MessageFrame, Response } from "../wire/frames.js";
import {
  isBeyond,
  parsePosition,
  type Place,
  placeAfter,
  type Position,
  skipsStart,
} from "./place.js";
import type { Rewind } from "./rewinds.js";

/**
 * Who reads: `messages()`, a handle from `group()`, or the watchers of a
 * presence, whose handle is for the companion group.
 */
export type ReaderKind = "messages" | "handle" | "presence";

/**
 * ```text
 *                                    ┌─────────┐
 * a handle ──▶ joining ──── ack ───▶ │         │ ── rejoin ──▶ continuing
 *                 ▲                  │         │ ◀──── ack ────────┘
 *                 └── interrupted ── │         │
 * a handle                           │ reading │
 * with a rewind ──▶ waiting ─ ack ─▶ │         │ ── new session ──▶ outside
 *                                    │         │ ◀── message or ack ───┘
 * messages() ──────────────────────▶ └─────────┘
 * ```
 *
 * - `joining`: its first join has no ack. It gets only the messages that history
 *   does not keep, because after a resume they can precede that ack.
 * - `waiting`: the same, but it gets nothing that would overtake its rewind.
 * - `reading`: it gets each message beyond its place. A handle of a named group
 *   can be here before its ack: see `onEarlyInterruption`.
 * - `continuing`: it gets nothing until the ack of the join from its place.
 * - `outside`: the server had added an earlier session to the group. The place
 *   remains, in case the server adds this one with a rewind.
 * - `barred`: a consumer has lost its right to the group. The place remains, and
 *   a rejoin continues from there. `reading` and `continuing` can lead here.
 * - `closed`: it gets nothing more. Every state can end here.
 */
export type ReaderState =
  | "joining"
  | "waiting"
  | "reading"
  | "continuing"
  | "outside"
  | "barred"
  | "closed";

/** Receives what a reader reads. */
export interface Listener {
  /** True if it shows its gaps to the user, so that they need no warning. */
  readonly showsGaps?: boolean;
  /** `gaps` counts the calls of `onGap` so far. */
  onMessage(frame: MessageFrame, bytes: number, gaps?: number): void;
  /** The reader is in its group. Only the first call has the join's result. */
  onJoined?(response: Response): void;
  /** Messages may be missing, but none from here on. */
  onGap?(): void;
  /**
   * The reader has ended. With an error, it can't be in the group, or the client
   * has failed. Without one, the application has stopped the client.
   */
  onEnd?(error?: Error): void;
}

/** A message of the group. */
export interface Arrival {
  readonly frame: MessageFrame;
  readonly bytes: number;
  /** Absent if history does not keep the message. */
  readonly position?: Position;
  /** Set if it has arrived before the ack of this leave, but is routed after it. */
  readonly leave?: Request;
}

/** The place is stored apart, when its message is processed. */
export type StoredReader = Pick<Reader, "state" | "skipThrough">;

export class Reader {
  readonly kind: ReaderKind;
  /**
   * Tells whose a `Rewind` is. The id of `messages()` is fixed, because its
   * rewinds outlast the client.
   */
  readonly id: string;
  readonly listener: Listener;
  state: ReaderState;
  /** Absent without history, or if the reader's place is not known yet. */
  place: Place | undefined;
  /** It gets no message of this session up to this sequence id. */
  skipThrough = 0;
  hasRead = false;
  isGapDue = false;
  #gaps = 0;

  constructor(kind: ReaderKind, listener: Listener, rewind?: string) {
    this.kind = kind;
    this.listener = listener;
    if (kind === "messages") {
      this.id = kind;
      this.state = "reading";
    } else {
      this.id = randomId();
      this.state = rewind === undefined ? "joining" : "waiting";
    }
  }

  /**
   * A handle and its requests end with their client. `messages()` continues in
   * the next one.
   */
  get isHandle(): boolean {
    return this.kind !== "messages";
  }

  /** True while its join with a rewind has no ack. */
  get awaitsRewind(): boolean {
    return this.state === "waiting" || this.state === "continuing";
  }

  /**
   * Returns true if a message is new, and moves the place over it. Call `give`
   * then. `rewind` is the one that the message is part of.
   */
  accept(arrival: Arrival, rewind?: Rewind): boolean {
    const { frame, position, leave } = arrival;
    if (this.state === "closed" || this.awaitsRewind) return false;
    if (frame.sequenceId <= this.skipThrough) return false;
    // A handle would miss what followed the leave, and count no gap.
    if (!position) return !leave || !this.isHandle;

    if (this.state === "joining") return false;
    if (rewind && rewind.readerId !== this.id) return false;
    const { place } = this;
    if (place && !rewind?.mayRepeat && !isBeyond(position, place)) return false;
    if (place && skipsStart(position, place)) this.noteGap();
    this.place = placeAfter(position, place);
    return true;
  }

  give({ frame, bytes }: Arrival): void {
    // A listener of the event `gap` may have closed it.
    if (this.state === "closed") return;
    this.hasRead = true;
    this.listener.onMessage(frame, bytes, this.#gaps);
  }

  /** Starts to read at `place`, or else at the next live message. */
  start(place?: Place): void {
    this.state = "reading";
    this.place = place;
  }

  /** Starts with the rewind that a join has asked for, or else at the join. */
  startAtJoin(response: Response, rewind: string | undefined): void {
    const { position, rewound, rewoundAfter } = response;
    if (position === undefined) return this.start();
    const join = parsePosition(position);
    this.skipThrough = rewoundAfter ?? this.skipThrough;
    this.start(rewound ? { ...join, rewind } : join);
  }

  /** Takes the ack of the join from its place. */
  continueAtJoin(response: Response): void {
    const place = this.place!;
    // After a restore, the reader starts anew with the rewind `epoch`, which
    // leaves out the messages that the restore has brought back.
    this.startAtJoin(response, "epoch");
    // Otherwise it stays at its place until the rewound messages arrive.
    if (response.rewound && this.place?.epoch === place.epoch) {
      this.place = { ...place, seen: this.place.revision };
    }
  }

  /**
   * The session is out of the group, while the reader's first join is under way.
   * One that has had no message has missed none, and starts at that join.
   */
  onEarlyInterruption(): void {
    if (this.hasRead) return this.noteGap();
    if (this.state !== "reading") return;
    this.state = "joining";
    this.place = undefined;
  }

  /** Several signs of one gap count as one. */
  noteGap(): void {
    this.isGapDue = true;
  }

  /** Tells the listener of a noted gap. Call it only once that has ended. */
  reportGap(): void {
    if (!this.isGapDue) return;
    this.isGapDue = false;
    this.#gaps++;
    this.listener.onGap?.();
  }
}
