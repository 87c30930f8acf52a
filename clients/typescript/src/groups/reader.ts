/** One reader of a group: a queue behind the group's `Cursor`, and its next gap. */
import type { MessageFrame, Response } from "../wire/frames.js";
import type { GapReason } from "./gaps.js";
import { isBeyond, type Position } from "./place.js";

/**
 * Who reads: `messages()`, a handle from `group()`, or the watchers of a
 * presence, whose handle is for the companion group.
 */
export type ReaderKind = "messages" | "handle" | "presence";

/** Receives what a reader reads. */
export interface Listener {
  /** True if it shows its gaps to the user, so that they need no warning. */
  readonly showsGaps?: boolean;
  /** `gaps` counts the gaps since the join. */
  onMessage(frame: MessageFrame, bytes: number, gaps: number): void;
  /** The reader is in its group. Only the first call has the join's result. */
  onJoined?(response: Response): void;
  /** Messages may be missing, but none from here on. */
  onGap?(): void;
  /**
   * Calls `action` when the application has finished the messages so far. Does
   * nothing if there are none.
   */
  afterUnfinished?(action: () => void): void;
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
}

/** A gap that the reader gets when the session is next in the group. */
export interface DueGap {
  readonly reason: GapReason;
  /** False if a complete continuation cancels it. */
  readonly isCertain: boolean;
}

export class Reader {
  readonly kind: ReaderKind;
  readonly listener: Listener;
  /** True if it has asked for no earlier messages. */
  readonly isLive: boolean;
  /** Only `messages()` goes back from `reading` to `waiting`, and never closes. */
  state: "waiting" | "reading" | "closed" = "waiting";
  /** The messages up to this position are from before it began. */
  from: Position | undefined;
  /** So are this session's messages up to this sequence id. */
  after = 0;
  gap: DueGap | undefined;
  /** The number of gaps since its join. */
  gaps = 0;

  constructor(kind: ReaderKind, listener: Listener, rewind?: string) {
    this.kind = kind;
    this.listener = listener;
    this.isLive = rewind === undefined;
  }

  /** False if the message is from before the reader began. */
  wants({ frame, position }: Arrival): boolean {
    if (frame.sequenceId <= this.after) return false;
    return !position || !this.from || isBeyond(position, this.from);
  }

  give({ frame, bytes }: Arrival): void {
    // A listener of the event `gap` may have closed it.
    if (this.state !== "reading") return;
    this.listener.onMessage(frame, bytes, this.gaps);
  }

  /** Several causes make one gap, which has the reason of the first certain one. */
  noteGap(reason: GapReason, isCertain = true): void {
    const replaces = isCertain && !this.gap?.isCertain;
    if (!this.gap || replaces) this.gap = { reason, isCertain };
  }

  /** Tells the listener of the due gap, if there is one. */
  countGap(): void {
    if (!this.gap) return;
    // What a short rewind lacks lies before the join.
    if (this.gap.reason !== "rewind") this.gaps++;
    this.gap = undefined;
    this.listener.onGap?.();
  }
}
