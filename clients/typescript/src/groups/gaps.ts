/**
 * Emits the event `gap`: at once, and again when a reader that had earlier messages
 * gets past them. So an old message can't overwrite the last reload.
 *
 * The gaps of `messages()` wait until it is called, because a client that reads only
 * through handles misses nothing by them. They stay in the store until the listeners
 * have finished.
 */
import { ignore } from "../base/async.js";
import { failureOf } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { ErrorDetail } from "../wire/frames.js";
import type { Inbox } from "./inbox.js";
import type { Listener } from "./reader.js";

/** The key of a gap without an error, and that of one with an error. */
export const GAP_KEY_PREFIX = "gap/";
export const LOSS_KEY_PREFIX = "loss/";

/** Tokens can name ever new groups. Beyond this many, the oldest gap waits no longer. */
const WAITING_MAX = 10_000;

/** Stands for the direct messages. No group has this name. */
export const DIRECT = "";

/**
 * Why messages may be missing.
 *
 * - `session`: the session was lost, and history has not brought all that was sent
 *   meanwhile.
 * - `removal`: your server has removed the session from the group.
 * - `permission`: the session has lost its permission for the group.
 * - `restart`: your program has restarted, and can't continue where it stopped.
 * - `overflow`: your code has left too many messages unread.
 * - `rewind`: history lacks some of the messages that `rewind` has asked for.
 * - `doubt`: the client can't prove that nothing is missing, as when the gateway has
 *   no record of a lost session.
 */
export type GapReason =
  | "session"
  | "removal"
  | "permission"
  | "restart"
  | "overflow"
  | "rewind"
  | "doubt";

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
  /** The cause, for logs and metrics. */
  reason: GapReason;
  /** If this is set, the client is no longer in the group. */
  error?: Error;
}

/** A gap as the store keeps it. */
export interface StoredGap {
  readonly group: string;
  readonly reason: GapReason;
  readonly refusal?: ErrorDetail;
}

/** Resolves when the listeners' promises have. `isShown` spares the warning. */
export type EmitGap = (gap: Gap, isShown: boolean) => Promise<unknown>;

export class Gaps {
  readonly #journal: Journal;
  readonly #inbox: Inbox;
  readonly #emitGap: EmitGap;
  /** The stored gaps by key, oldest first. */
  readonly #stored = new Map<string, StoredGap>();
  readonly #emitted = new WeakSet<StoredGap>();
  /** Those that a loop has yet to get to. */
  readonly #repeated = new WeakSet<StoredGap>();
  #isMessagesCalled = false;
  /** False until the application has been told of the session. */
  #hasSession = false;

  constructor(journal: Journal, inbox: Inbox, emit: EmitGap) {
    this.#journal = journal;
    this.#inbox = inbox;
    this.#emitGap = emit;
  }

  restore(stored: Stored): void {
    for (const prefix of [GAP_KEY_PREFIX, LOSS_KEY_PREFIX]) {
      for (const [group, gap] of stored.list<StoredGap>(prefix)) {
        this.#stored.set(prefix + group, gap);
      }
    }
  }

  /** Emits one event for these handles and, with `isOfMessages`, for `messages()`. */
  tell(gap: StoredGap, isOfMessages: boolean, handles: Listener[] = []): void {
    const isShown = handles.some(({ showsGaps }) => showsGaps);
    const emit = () => void this.#emit(gap, isShown).catch(ignore);
    for (const handle of handles) handle.afterUnfinished?.(emit);
    const isDue = isOfMessages && this.#isMessagesCalled && this.#hasSession;
    if (isOfMessages) this.#keep(gap, isShown);
    if (isDue) this.#emitWaiting([keyOf(gap)], isShown);
    else if (handles.length > 0) emit();
  }

  /** The application has asked for a rewind, in place of what a restart has cost. */
  cancelRestart(group: string): void {
    const key = GAP_KEY_PREFIX + group;
    if (this.#waiting(key)?.reason === "restart") this.#set(key, undefined);
  }

  onMessagesCalled(): void {
    this.#isMessagesCalled = true;
    this.#emitWaiting();
  }

  onAttached(): void {
    this.#hasSession = true;
    this.#emitWaiting();
  }

  onSessionLost(): void {
    this.#hasSession = false;
  }

  clear(): void {
    for (const key of [...this.#stored.keys()]) this.#set(key, undefined);
  }

  #keep(latest: StoredGap, isShown: boolean): void {
    const key = keyOf(latest);
    // `cancelRestart` must not cancel an earlier gap with it.
    const gap = { ...latest, reason: (this.#waiting(key) ?? latest).reason };
    // The session is in the group again.
    if (!gap.refusal) this.#set(LOSS_KEY_PREFIX + gap.group, undefined);
    this.#set(key, gap);
    const group = gap.group === DIRECT ? undefined : gap.group;
    const again = () => this.#emitLast(gap, isShown);
    if (this.#inbox.afterUnfinished(group, again)) this.#repeated.add(gap);
    if (this.#stored.size <= WAITING_MAX) return;
    const [oldest] = this.#stored.keys();
    const waiting = this.#waiting(oldest!);
    if (waiting) this.#emitLast(waiting, false);
    this.#set(oldest!, undefined);
  }

  #waiting(key: string): StoredGap | undefined {
    const gap = this.#stored.get(key);
    return gap && !this.#emitted.has(gap) ? gap : undefined;
  }

  #emitWaiting(keys = [...this.#stored.keys()], isShown = false): void {
    if (!this.#isMessagesCalled || !this.#hasSession) return;
    for (const key of keys) {
      const gap = this.#waiting(key);
      if (!gap) continue;
      this.#emitted.add(gap);
      // A loss needs no reload, and the right may be back by the next run.
      if (gap.refusal) this.#set(key, undefined);
      if (this.#repeated.has(gap)) this.#emit(gap, isShown).catch(ignore);
      else this.#emitLast(gap, isShown);
    }
  }

  /** Emits a gap, and forgets it when the listeners have finished. */
  #emitLast(gap: StoredGap, isShown: boolean): void {
    const key = keyOf(gap);
    this.#emit(gap, isShown).then(() => {
      if (this.#stored.get(key) === gap) this.#set(key, undefined);
    }, ignore);
  }

  #emit(gap: StoredGap, isShown: boolean): Promise<unknown> {
    const { group, reason, refusal } = gap;
    const event: Gap = group === DIRECT ? { reason } : { group, reason };
    if (refusal) event.error = failureOf(refusal);
    return this.#emitGap(event, isShown);
  }

  #set(key: string, gap: StoredGap | undefined): void {
    const wasStored = this.#stored.delete(key);
    if (gap) this.#stored.set(key, gap);
    if (gap || wasStored) this.#journal.set(key, gap);
  }
}

function keyOf({ group, refusal }: StoredGap): string {
  return (refusal ? LOSS_KEY_PREFIX : GAP_KEY_PREFIX) + group;
}
