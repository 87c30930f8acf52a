/** One reader of a group: which of the session's messages are news to it. */
import type { MessageFrame, Response } from "../wire/frames.js";
import {
  continuationAfter,
  continuationOf,
  Cursor,
  epochOf,
  type Overlap,
  revisionOf,
} from "./cursor.js";

/**
 * Who reads: `messages()`, a handle from `group()`, or the watchers of a
 * presence, whose handle is for the companion group.
 */
export type ReaderKind = "messages" | "handle" | "presence";

/**
 * ```text
 *              ┌───────────────── onJoined ────────────────┐
 *              │                                           ▼
 * handle ─▶ waiting ─ follow ─▶ following ─ onJoined ─▶ joined
 *                                 ▲   ▲                    │
 * messages() ─────────────────────┘   └── reset, unjoin ───┘
 * ```
 *
 * - `waiting`: its join has no ack, so it gets no message that history keeps.
 *   It gets the others, because after a resume they can precede that ack.
 * - `following`: the token or the server has put the session into the group.
 * - `joined`: its own join has succeeded. It joins again in each new session.
 * - `closed`: it gets nothing more. Every state can end here.
 */
export type ReaderState = "waiting" | "following" | "joined" | "closed";

/** Receives what a reader reads. */
export interface Listener {
  onMessage(frame: MessageFrame, bytes: number): void;
  /** The gateway has accepted the reader's first join. */
  onJoined?(response: Response): void;
  /** Messages may be missing, but none from here on. */
  onGap?(): void;
  /**
   * The reader can't be in the group, or without an error, the client has
   * stopped.
   */
  onEnd?(error?: Error): void;
}

/**
 * The messages of a rewind: those after a sequence id, up to the revision of
 * the join.
 */
export interface Rewind {
  after: number;
  revision: number;
  /** Absent if the reader has ended with the previous client. */
  reader?: Reader;
}

/** A join that the gateway has accepted. */
export interface AcceptedJoin {
  /** The rewind that it has asked for. */
  rewind: string | undefined;
  response: Response;
  /** The sequence id of the last message that precedes the join. */
  after: number;
  /** True if the previous client has sent it, and so may have read on since. */
  isRestored: boolean;
}

/** A message's sequence id and revision. */
export interface MessageNumbers {
  sequenceId: number;
  revision: number;
}

/** The cursor's place is stored apart, when its message is processed. */
export interface StoredReader {
  state: ReaderState;
  skipped: MessageNumbers;
  overlap?: Overlap;
}

export const NO_MESSAGE: MessageNumbers = { sequenceId: 0, revision: 0 };

export class Reader {
  readonly kind: ReaderKind;
  readonly listener: Listener;
  /** True for a handle that the application has opened with a rewind. */
  readonly asksForRewind: boolean;
  readonly cursor = new Cursor();
  #state: ReaderState;
  /** It gets no message up to this sequence id, nor up to this revision. */
  #skipped = NO_MESSAGE;
  /** The number of messages that its rewinds have yet to bring. */
  #awaited = 0;
  /** True if it has been given a message since the session entered the group. */
  #hasRead = false;
  /** A gap before the session entered the group, and whether it was reported. */
  #gap: "noted" | "reported" | undefined;

  constructor(kind: ReaderKind, listener: Listener, rewind?: string) {
    this.kind = kind;
    this.listener = listener;
    this.asksForRewind = rewind !== undefined;
    this.#state = kind === "messages" ? "following" : "waiting";
  }

  get state(): ReaderState {
    return this.#state;
  }

  /**
   * A handle and its requests end with their client. `messages()` continues in
   * the next one.
   */
  get isHandle(): boolean {
    return this.kind !== "messages";
  }

  /**
   * Tells the listener what is new in a message. `rewind` is the one that the
   * message is part of. Returns `"gap"` if the cursor has dropped new text.
   */
  read(
    frame: MessageFrame,
    bytes: number,
    rewind: Rewind | undefined,
  ): "gap" | void {
    const { sequenceId, revision } = frame;
    if (this.#state === "closed") return;
    if (revision === undefined) return this.#give(frame, bytes);

    if (this.#state === "waiting") return;
    if (sequenceId <= this.#skipped.sequenceId) return;
    if (revision <= this.#skipped.revision) return;
    if (rewind && rewind.reader !== this) return;

    // A count or a time that is asked for again in a new session may no longer
    // reach back to the first join.
    const { progress, start } = this.cursor;
    if (!progress && start && revision > start.revision) this.noteGap();
    const news = this.cursor.accept(frame, revision);
    if (rewind) {
      this.#awaited--;
      if (this.#awaited === 0) this.cursor.advanceTo(rewind.revision);
    }
    if (news === "gap") return news;
    if (news) this.#give(news, bytes);
  }

  /**
   * The session has left the group. A reader whose join is under way may be back
   * in it later, and has then missed what came after its last message.
   */
  onOutside(): void {
    if (this.#hasRead) this.interrupt();
  }

  /**
   * Notes a gap that no rewind will fill. The group's `rewind_on_join` may
   * repeat messages after it.
   */
  interrupt(): void {
    this.#gap = "noted";
    this.#hasRead = false;
    this.#expectRepeats();
  }

  /** Several signs of a gap before this session count as one. */
  noteGap(): void {
    this.#gap ??= "noted";
  }

  /** Tells the listener of a noted gap, which must have ended. */
  reportGap(): void {
    if (this.#gap !== "noted") return;
    this.#gap = "reported";
    this.listener.onGap?.();
  }

  /** Starts a waiting reader without a join, from where `other` has read to. */
  follow(other?: Reader): void {
    if (this.#state !== "waiting") return;
    this.#state = "following";
    if (!other) return;
    this.cursor.epoch = other.cursor.epoch;
    this.cursor.progress = other.cursor.progress;
  }

  /** Goes on without a join, because the token keeps the session in the group. */
  unjoin(): void {
    this.#state = "following";
  }

  /** Takes the ack of a join that the application has asked for. */
  onJoined(join: AcceptedJoin): void {
    const previous = this.#state;
    if (previous === "closed") return;
    this.#state = "joined";
    const isFirst = previous !== "joined";

    const { position, rewound = 0 } = join.response;
    if (position !== undefined) {
      const revision = revisionOf(position);
      this.cursor.epoch = epochOf(position);
      if (isFirst) this.cursor.start = { revision, rewind: join.rewind };
      if (previous === "waiting") this.#skipBefore(join, revision);
      if (previous === "following" && this.isHandle && rewound > 0) {
        // The join's rewind takes the place of what the token has brought.
        this.#skipBefore(join, revision);
        if (this.#hasRead || this.cursor.overlap) this.interrupt();
      }
      if (rewound > 0) {
        // A `join` has asked for these messages, even if they are repeats.
        if (!this.isHandle) this.cursor.overlap = undefined;
        this.#awaited += rewound;
      } else if (isFirst && !join.isRestored && !this.cursor.progress) {
        this.cursor.advanceTo(revision);
      }
    }
    this.onReady(join.response);
  }

  /** The reader's own join has ended, and it is in the group. */
  onReady(response: Response): void {
    this.reportGap();
    this.listener.onJoined?.(response);
  }

  /** Takes the ack of the join that continues this reader in a new session. */
  onRejoined(join: AcceptedJoin): void {
    if (this.#state === "closed") return;
    if (this.isHandle) this.#state = "joined";

    const { position, rewound = 0 } = join.response;
    if (position === undefined) return;
    const revision = revisionOf(position);
    if (this.cursor.isReplacedAt(position)) {
      this.cursor.beginEpoch(epochOf(position));
    } else if (!this.cursor.isContinuedAt(position)) {
      this.cursor.reset();
    }
    this.cursor.epoch = epochOf(position);
    if (join.rewind !== "0") this.#skipBefore(join, revision);
    if (rewound > 0) this.#awaited += rewound;
    else this.cursor.advanceTo(revision);
  }

  /** `epoch` is that of the lost session's log. */
  onSessionLost(epoch: string | undefined): void {
    this.cursor.epoch ??= epoch;
    this.#expectRepeats();
    if (this.#gap === "reported") this.#gap = undefined;
    if (this.#hasRead && !this.cursor.progress) this.noteGap();
    this.#hasRead = false;
    this.#skipped = NO_MESSAGE;
    this.#awaited = 0;
  }

  /**
   * Returns the rewind that continues this reader in a new session, if there is
   * one.
   */
  continuation(): { rewind: string; isExact: boolean } | undefined {
    const { epoch, start, progress } = this.cursor;
    if (epoch === undefined) return undefined;
    if (progress) {
      const rewind = continuationAfter(epoch, [progress]);
      return { rewind, isExact: progress.isExact };
    }
    if (!start) return undefined;
    // None of the first join's rewind has arrived. Only the gateway knows how
    // far a `rewind_on_join` has reached.
    const { revision, rewind = `${epoch}.${revision}` } = start;
    const isExact = start.rewind !== undefined;
    return { rewind: continuationOf(rewind, epoch, revision), isExact };
  }

  /** Ignores this session's messages up to a revision. */
  skipTo(revision: number): void {
    this.#skipped = { sequenceId: 0, revision };
  }

  /** Forgets all that was read, because the session has left the group. */
  reset(): void {
    this.#state = "following";
    this.#skipped = NO_MESSAGE;
    this.#awaited = 0;
    this.cursor.reset();
  }

  close(): void {
    this.#state = "closed";
  }

  toStored(): StoredReader {
    const { overlap } = this.cursor;
    return { state: this.#state, skipped: this.#skipped, overlap };
  }

  restore(stored: StoredReader): void {
    this.#state = stored.state;
    this.#skipped = stored.skipped;
    this.cursor.overlap = stored.overlap;
  }

  /** The server may yet rewind `messages()` further, when it adds the session. */
  #expectRepeats(): void {
    this.cursor.expectRepeats();
    if (this.isHandle) this.cursor.dropOlder();
  }

  #give(frame: MessageFrame, bytes: number): void {
    this.reportGap();
    this.#hasRead = true;
    this.listener.onMessage(frame, bytes);
  }

  /**
   * The messages that precede a join are in its rewind too, or were not asked
   * for.
   */
  #skipBefore({ after, response }: AcceptedJoin, revision: number): void {
    // `messages()` may yet ask for older revisions, with another `join`.
    const wantsNoOlder = this.isHandle && !response.rewound;
    this.#skipped = {
      sequenceId: after,
      revision: wantsNoOlder ? revision : 0,
    };
  }
}
