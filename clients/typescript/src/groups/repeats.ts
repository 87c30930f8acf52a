/**
 * Tells which messages the previous client of the store may have given to the
 * application. One write covers all messages that have arrived, so that a fast
 * loop does not wait for the disk at each message.
 */
import { ignore } from "../base/async.js";
import type { Journal, Stored } from "../stores/journal.js";
import { isAfter, type MessageId } from "./watermark.js";

const KEY = "given";

/**
 * The last message that may have been given out. A catch-up brings a message under
 * a new id, so the highest revision is there too.
 */
interface Mark extends MessageId {
  readonly revision: number;
}

const NOTHING: Mark = { session: 0, sequenceId: 0, revision: 0 };

export class Repeats {
  readonly #journal: Journal;
  #inherited = NOTHING;
  #arrived = NOTHING;
  #stored = NOTHING;

  constructor(journal: Journal) {
    this.#journal = journal;
  }

  restore(stored: Stored): void {
    this.#inherited = stored.get<Mark>(KEY) ?? NOTHING;
    this.#arrived = this.#inherited;
  }

  /** Notes a message for `messages()`, and returns true if it may be a repeat. */
  onArrival(id: MessageId, revision: number | undefined): boolean {
    const arrived = this.#arrived;
    const last = isAfter(id, arrived) ? id : arrived;
    this.#arrived = {
      session: last.session,
      sequenceId: last.sequenceId,
      revision: Math.max(arrived.revision, revision ?? 0),
    };
    if (!isAfter(id, this.#inherited)) return true;
    return revision !== undefined && revision <= this.#inherited.revision;
  }

  /** True if the store knows that the message may have been given out. */
  isStored(id: MessageId): boolean {
    return !isAfter(id, this.#stored);
  }

  /** Covers the messages so far. A write fails only after the client has stopped. */
  async store(): Promise<void> {
    const mark = this.#arrived;
    this.#journal.set(KEY, mark);
    await this.#journal.flush().catch(ignore);
    this.#stored = mark;
  }

  /**
   * With `keep`, the next client resumes the session. With `isHandling`, a loop has
   * yet to finish a message.
   */
  close(keep: boolean, isHandling: boolean): void {
    // Otherwise this client has acknowledged all that it has given out.
    if (keep && isHandling) return;
    const isNeeded = keep && this.#inherited !== NOTHING;
    this.#journal.set(KEY, isNeeded ? this.#inherited : undefined);
  }
}
