/**
 * Tells the application of each gap. Those of `messages()` wait in the store until
 * it is called, because a client that reads only through handles misses nothing by
 * them. A consumer's gaps also stay there until its listeners have finished.
 */
import { ignore } from "../base/async.js";
import { failureOf } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { ErrorDetail } from "../wire/frames.js";

const KEY_PREFIX = "gap/";

/**
 * Tokens can name ever new groups. Beyond this many, the oldest group's gap is told
 * without waiting, and the group is forgotten.
 */
const GROUPS_MAX = 10_000;

/** Stands for the direct messages. No group has this name. */
const DIRECT = "";

/**
 * A notice that messages may be missing. See the event
 * {@link ClientEvents.gap | gap}.
 */
export interface Gap {
  /**
   * The name of the group. It is absent if the gap concerns direct messages,
   * which your server sends to the user, to the connection or to all clients.
   */
  group?: string;
  /** If this is set, the client is no longer in the group, for this reason. */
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
  /** The gap that waits for the first call, or for a consumer's listeners. */
  gap?: DueGap;
  /**
   * Set if the client must report a gap when `messages()` reads this group again.
   * `leave()` clears any value but "despiteLeave". With "refused", the session
   * has lost its right to the group.
   */
  isLost?: true | "refused" | "despiteLeave";
}

/** Resolves when the listeners' promises have. See `DueGap.isShown`. */
export type EmitGap = (gap: Gap, isShown?: boolean) => Promise<unknown>;

export class Gaps {
  readonly #journal: Journal;
  readonly #emit: EmitGap;
  readonly #isConsumer: boolean;
  /** By group, oldest first. */
  readonly #untold = new Map<string, Untold>();
  #isMessagesCalled = false;

  constructor(journal: Journal, emit: EmitGap, isConsumer: boolean) {
    this.#journal = journal;
    this.#emit = emit;
    this.#isConsumer = isConsumer;
  }

  restore(stored: Stored): void {
    for (const [group, untold] of stored.list<Untold>(KEY_PREFIX)) {
      this.#untold.set(group, untold);
    }
  }

  /** Emits the event, and keeps it for `messages()` if that has not been called. */
  tell(group: string, gap: DueGap): void {
    const { refusal } = gap;
    const stored = { refusal };
    const waits = gap.isOfMessages && !this.#isMessagesCalled;
    const untold = this.#untold.get(group);
    // A loss needs no reload, and the right may be back by the next run.
    const isKept = this.#isConsumer && !refusal;
    if (waits || (gap.isOfMessages && isKept)) {
      this.#set(group, { ...untold, gap: stored });
    }
    if (waits && !gap.isOfHandles) return;
    const event: Gap = group === DIRECT ? {} : { group };
    if (refusal) event.error = failureOf(refusal);
    this.#emit(event, gap.isShown).then(() => {
      const { gap: latest, isLost } = this.#untold.get(group) ?? {};
      if (this.#isConsumer && latest === stored) this.#set(group, { isLost });
    }, ignore);
  }

  onMessagesCalled(): void {
    if (this.#isMessagesCalled) return;
    this.#isMessagesCalled = true;
    for (const [group, { gap, isLost }] of [...this.#untold]) {
      if (!gap) continue;
      this.#set(group, { isLost });
      this.tell(group, { ...gap, isOfMessages: true });
    }
  }

  /** `messages()` no longer reads a group, although the application wants it. */
  onLost(group: string, isLost: true | "refused" = true): void {
    this.#set(group, { ...this.#untold.get(group), isLost });
  }

  isRefused(group: string): boolean {
    return this.#untold.get(group)?.isLost === "refused";
  }

  /** Direct messages may have ended with a session. `reportDirect` tells that. */
  onDirectLost(): void {
    this.onLost(DIRECT);
  }

  reportDirect(): void {
    if (this.takeLoss(DIRECT)) this.tell(DIRECT, { isOfMessages: true });
  }

  /** `messages()` has left a group, and its next reader may miss messages. */
  onLeftTooEarly(group: string): void {
    this.#set(group, { ...this.#untold.get(group), isLost: "despiteLeave" });
  }

  /**
   * The application leaves a group. So a later join reports no gap, unless
   * `onLeftTooEarly` has marked the group.
   */
  onLeaveCalled(group: string): void {
    if (this.#untold.get(group)?.isLost === "despiteLeave") return;
    this.takeLoss(group);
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
