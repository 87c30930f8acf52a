/**
 * A group's gap, from its first sign until it ends. It ends when the session is in
 * the group again, or is out of it for good. All signs up to then make one event,
 * which `Gaps` emits.
 *
 * Timing alone causes a gap in these cases, in which the client can't know
 * whether it has missed a message:
 *
 * - The session was lost just as the group's first `rewind` began, or just as a
 *   renewal added the group. The client has no place from which to continue.
 * - The session was lost between a join and its ack. There is no gap if the
 *   client knows that the join never arrived, or that its `rewind` brings the
 *   group's first messages.
 * - In a group without history, the last handle was closed, `join` was called,
 *   and the socket dropped before the answer. Messages for the closed handle
 *   look like those for `messages()`, so the client drops both kinds.
 * - `leave` was called while messages were unprocessed, and a session was lost
 *   shortly before or after that. A restart at that moment could skip messages,
 *   so the gap comes when the session is next in the group, restart or not.
 * - One renewal took the group away and the next gave it back, even if the first
 *   one's answer never arrived. A store keeps that gap across a restart.
 * - A renewal undid a join before the join's ack arrived. The join is repeated.
 * - The token was revoked after a leave, before any further message. Messages
 *   from before the leave may still arrive, so a later join may have a gap.
 * - One renewal took more than 100 groups away. The gateway then lists every
 *   remaining group as interrupted.
 */
import type { ErrorDetail, Response } from "../wire/frames.js";
import type { DueGap } from "./gaps.js";
import type { Reader } from "./reader.js";

/**
 * What `join` has to report of a restart. The client rejoins before the
 * application calls `join`, so the first call also reports the rejoin's gap.
 *
 * ```text
 * nothing ── restore ──▶ complete ── gap ──▶ incomplete
 *    ▲                      │                    │
 *    └─── join() returns ───┴────────────────────┘
 * ```
 *
 * `noteForJoin` leads to `incomplete` from any state.
 */
type RestartReport = "nothing" | "complete" | "incomplete";

export class PendingGap {
  #gap: DueGap | undefined;
  #restartReport: RestartReport = "nothing";

  get isDue(): boolean {
    return this.#gap !== undefined;
  }

  /** A handle's gap ends with the handle, so only that of `messages()` is stored. */
  get stored(): DueGap | undefined {
    const { isOfMessages, refusal } = this.#gap ?? {};
    return isOfMessages && { isOfMessages, refusal };
  }

  restore(gap: DueGap | undefined): void {
    this.#gap = gap;
    this.#restartReport = "complete";
  }

  clear(): void {
    this.#gap = undefined;
  }

  /** Notes a gap of a reader, or else of `messages()`. */
  note(reader?: Reader): void {
    reader?.noteGap();
    // `end` asks each handle itself.
    if (!reader?.isHandle) this.#add();
  }

  /** Notes a gap of `messages()` that `join` reports too. */
  noteForJoin(): void {
    this.#restartReport = "incomplete";
    this.note();
  }

  /** Notes that a reader, or else `messages()`, has lost the group. */
  noteLoss(refusal: ErrorDetail, reader?: Reader): void {
    this.#add(reader).refusal = refusal;
  }

  /** Tells a handle that it is in the group. It counts a short rewind itself. */
  reportJoin(reader: Reader, ack: Response): void {
    const hasGap = reader.isGapDue || ack.complete === false;
    if (hasGap && reader.kind === "handle") this.#add(reader);
    reader.reportGap();
    reader.listener.onJoined?.(ack);
  }

  /** Returns the result of a `join`. See `RestartReport`. */
  resultOfJoin(response: Response): Response {
    const hasGap = this.#restartReport === "incomplete";
    this.#restartReport = "nothing";
    return hasGap ? { ...response, complete: false } : response;
  }

  /** Tells the readers of their gaps, and returns the one gap for all, if any. */
  end(readers: readonly Reader[]): DueGap | undefined {
    for (const reader of readers) {
      // A presence gets a new list instead.
      if (reader.isGapDue && reader.kind !== "presence") this.#add(reader);
      reader.reportGap();
    }
    const gap = this.#gap;
    if (!gap) return undefined;
    const isBarred = readers.some(({ state }) => state === "barred");
    // Without an error, the event says that the session is in the group.
    if (isBarred && !gap.refusal) return undefined;
    this.#gap = undefined;
    // Another reader has kept the client in the group.
    if (readers.some(({ state }) => state === "reading")) delete gap.refusal;
    if (readers.some(({ listener }) => listener.showsGaps)) gap.isShown = true;
    const isMissed = gap.isOfMessages && !isBarred;
    if (isMissed && this.#restartReport === "complete") {
      this.#restartReport = "incomplete";
    }
    return gap;
  }

  /** Adds a reader, or else `messages()`, to the gap, and returns that gap. */
  #add(reader?: Reader): DueGap {
    this.#gap ??= {};
    const gap = this.#gap;
    if (reader?.isHandle) gap.isOfHandles = true;
    else gap.isOfMessages = true;
    if (reader?.listener.showsGaps) gap.isShown = true;
    return gap;
  }
}
