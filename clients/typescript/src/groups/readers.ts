/** The readers of one group, and their joins that have no answer yet. */
import { ClosedError } from "../base/errors.js";
import { type Request, wasSentBefore } from "../requests/request.js";
import type { Requests } from "../requests/requests.js";
import type { MessageFrame } from "../wire/frames.js";
import { optionsOf, rewindsAgain } from "./join.js";
import { type Listener, Reader, type ReaderKind } from "./reader.js";

export class Readers {
  readonly #requests: Requests;
  /**
   * Each join's reader. A join from `join()` has none, because the reader of
   * `messages()` is opened only by its ack.
   */
  readonly joins = new Map<Request, Reader | undefined>();
  /**
   * `messages()` comes first. The array is replaced, never changed, because a
   * listener may open or close a handle.
   */
  all: readonly Reader[] = [];

  constructor(requests: Requests) {
    this.#requests = requests;
  }

  get messages(): Reader | undefined {
    return this.all.find(({ isHandle }) => !isHandle);
  }

  get handles(): Reader[] {
    return this.all.filter(({ isHandle }) => isHandle);
  }

  /** See `isNew`. */
  get newHandles(): Reader[] {
    return this.all.filter((reader) => this.isNew(reader));
  }

  /** True while a `join()` has no ack. */
  get isJoiningMessages(): boolean {
    return this.joinsOf(undefined).length > 0;
  }

  /** True if a `join()` may have taken effect, and its ack may have been lost. */
  get isRepeatingJoin(): boolean {
    return this.joinsOf(undefined).some(wasSentBefore);
  }

  get rejoins(): Request[] {
    return [...this.joins.keys()].filter(({ isRejoin }) => isRejoin);
  }

  /**
   * True if a kept message is live, and each reader will get it from its own
   * continuation. To hold it would keep all later ones unacknowledged, while the
   * rewinds of other groups fill the outbox.
   */
  get #isBeforeContinuations(): boolean {
    if (this.all.some(({ state }) => state !== "continuing")) return false;
    // Only if a join is sent again can its rewind precede its ack.
    const joins = [...this.joins.keys()];
    return joins.every((join) => join.isRejoin && !wasSentBefore(join));
  }

  has(kind: ReaderKind): boolean {
    return this.all.some((reader) => reader.kind === kind);
  }

  joinsOf(reader: Reader | undefined): Request[] {
    const joins = [...this.joins.keys()];
    return joins.filter((join) => this.joins.get(join) === reader);
  }

  /** True for a handle whose first join has no ack. */
  isNew(reader: Reader): boolean {
    return this.joinsOf(reader).some(({ isRejoin }) => !isRejoin);
  }

  /**
   * True if an interrupted join has no rewind to bring back what it missed.
   * Without a reader, it is about the joins of `join()`.
   */
  hasJoinWithGap(reader?: Reader): boolean {
    const joins = this.joinsOf(reader).filter((join) => join.isInterrupted);
    return joins.some((join) => optionsOf(join).rewind === undefined);
  }

  /** Whether a message must wait for the ack of a join. */
  awaitsAck({ revision }: MessageFrame): boolean {
    if (revision !== undefined && this.#isBeforeContinuations) return false;
    for (const [join, reader] of this.joins) {
      // The first try's rewind must wait too, or the reader would get it twice.
      const isSent = join.copies > 0 || rewindsAgain(join);
      if (revision !== undefined) {
        // The ack tells whether a kept message is part of a rewind, and whose.
        if (isSent) return true;
      } else if (reader?.awaitsRewind) {
        // The reader skips any other message only if it precedes a rewind. The
        // ack tells whether there is one.
        if (isSent || join.isRejoin) return true;
      }
    }
    return false;
  }

  addHandle(reader: Reader): void {
    this.all = [...this.all, reader];
  }

  /** Returns the reader of `messages()`, which it adds if there is none. */
  openMessages(listener: Listener): Reader {
    const existing = this.messages;
    if (existing) return existing;
    const reader = new Reader("messages", listener);
    this.all = [reader, ...this.all];
    return reader;
  }

  /** Gives up a join, whether or not it has been sent. */
  withdraw(join: Request): void {
    this.joins.delete(join);
    this.#requests.fail(join, new ClosedError("the join is withdrawn"));
  }

  withdrawRejoins(reader: Reader): void {
    for (const join of this.joinsOf(reader)) {
      if (join.isRejoin) this.withdraw(join);
    }
  }

  close(reader: Reader): void {
    reader.state = "closed";
    this.all = this.all.filter((other) => other !== reader);
  }
}
