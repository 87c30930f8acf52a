/**
 * Tells the application of each gap. Those of `messages()` wait in the store until
 * it is called, because a client that reads only through handles misses nothing by
 * them.
 */
import { failureOf } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { ErrorDetail } from "../wire/frames.js";

const KEY_PREFIX = "gap/";

/**
 * Tokens can name ever new groups. Beyond this many, the oldest group's gap is told
 * without waiting, and the group is forgotten.
 */
const GROUPS_MAX = 10_000;

export interface Gap {
  group: string;
  /** Set if the client is now out of the group. */
  error?: Error;
}

/** A gap that has yet to be told, and which of its group's readers have it. */
export interface DueGap {
  /** Why a reader has lost the group. */
  refusal?: ErrorDetail;
  /** Set if `messages()` has the gap. Only such a gap is stored. */
  isOfMessages?: true;
  /** Set if a handle has it, so it does not wait for a call of `messages()`. */
  isOfHandles?: true;
  /** True if a hook or a watch shows the gap itself. */
  isShown?: boolean;
}

/** What is left to tell `messages()` about a group. */
interface Untold {
  /** The gap that waits for the first call. */
  gap?: DueGap;
  /** True if it has lost the group, whose return is then the end of a gap. */
  isLost?: boolean;
}

export class Gaps {
  readonly #journal: Journal;
  readonly #emit: (gap: Gap, isShown?: boolean) => void;
  /** By group, oldest first. */
  readonly #untold = new Map<string, Untold>();
  #isMessagesCalled = false;

  constructor(journal: Journal, emit: (gap: Gap, isShown?: boolean) => void) {
    this.#journal = journal;
    this.#emit = emit;
  }

  restore(stored: Stored): void {
    for (const [group, untold] of stored.list<Untold>(KEY_PREFIX)) {
      this.#untold.set(group, untold);
    }
  }

  /** Emits the event, and keeps it for `messages()` if that has not been called. */
  tell(group: string, gap: DueGap): void {
    const { refusal } = gap;
    if (gap.isOfMessages && !this.#isMessagesCalled) {
      this.#set(group, { ...this.#untold.get(group), gap: { refusal } });
      if (!gap.isOfHandles) return;
    }
    const event: Gap = { group };
    if (refusal) event.error = failureOf(refusal);
    this.#emit(event, gap.isShown);
  }

  onMessagesCalled(): void {
    this.#isMessagesCalled = true;
    for (const [group, { gap, isLost }] of [...this.#untold]) {
      if (!gap) continue;
      this.#set(group, { isLost });
      this.tell(group, gap);
    }
  }

  /** `messages()` no longer reads a group, although the application wants it. */
  onLost(group: string): void {
    this.#set(group, { ...this.#untold.get(group), isLost: true });
  }

  /** Returns true if `messages()` had lost the group, and forgets that. */
  takeLoss(group: string): boolean {
    if (!this.#untold.get(group)?.isLost) return false;
    this.#set(group, {});
    return true;
  }

  clear(): void {
    for (const group of [...this.#untold.keys()]) this.#set(group, {});
  }

  #set(group: string, untold: Untold): void {
    const isEmpty = !untold.gap && !untold.isLost;
    if (isEmpty) this.#untold.delete(group);
    else this.#untold.set(group, untold);
    this.#journal.set(KEY_PREFIX + group, isEmpty ? undefined : untold);
    if (this.#untold.size <= GROUPS_MAX) return;
    const [oldest] = this.#untold;
    const [name, { gap }] = oldest!;
    this.#set(name, {});
    if (gap) this.tell(name, gap);
  }
}
