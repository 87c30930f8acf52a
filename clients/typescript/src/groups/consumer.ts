/**
 * What only a consumer does, which is a client with `acknowledge: "processed"`. It
 * keeps its place in a group that it may not read, and notices a lost store.
 */
import type { Journal, Stored } from "../stores/journal.js";
import type { ErrorDetail } from "../wire/frames.js";
import type { Inbox } from "./inbox.js";
import type { PendingGap } from "./pending_gap.js";
import type { Reader } from "./reader.js";
import type { Readers } from "./readers.js";

const STORE_LOST_KEY = "storeLost";
const BEGUN_KEY_PREFIX = "begun/";
/** Stands for a foreign watermark whose text was not stored. It equals no watermark. */
const UNKNOWN_WATERMARK = "unknown";

/** The store remembers no further groups, and assumes the worst of them. */
const GROUPS_MAX = 10_000;

/** What the store remembers of all groups, also of those that were left. */
export class Consumer {
  readonly #journal: Journal;
  /** The last watermark of another store that the application has passed. */
  #foreignWatermark: string | undefined;
  /** True if the store has said that there was such a watermark, but not which. */
  #mayBeAnyWatermark = false;
  /**
   * The groups that have had their gap since then. Without such a watermark, those
   * that a client which still allowed a rewind had begun to read.
   */
  readonly #begun = new Set<string>();

  constructor(journal: Journal) {
    this.#journal = journal;
  }

  restore(stored: Stored): void {
    const lost = stored.get<string | true>(STORE_LOST_KEY);
    this.#foreignWatermark = lost === true ? UNKNOWN_WATERMARK : lost;
    if (lost === true) {
      // Commit 4720bb16 stored only that. It counts for this start's watermark,
      // and any later one is new.
      this.#mayBeAnyWatermark = true;
      this.#journal.set(STORE_LOST_KEY, UNKNOWN_WATERMARK);
    }
    for (const [group] of stored.list(BEGUN_KEY_PREFIX)) this.#begun.add(group);
  }

  /**
   * Returns true if another store has processed messages since this one last did.
   * The next commit replaces `watermark`, so only this store will know of the loss.
   */
  noteForeignWatermark(watermark: string): boolean {
    if (watermark === this.#foreignWatermark) return false;
    this.#foreignWatermark = watermark;
    this.#journal.set(STORE_LOST_KEY, watermark);
    for (const group of this.#begun) {
      this.#journal.set(BEGUN_KEY_PREFIX + group, undefined);
    }
    this.#begun.clear();
    return !this.#mayBeAnyWatermark;
  }

  /** False if a rewind could bring a message that has been processed. */
  mayRewind(group: string): boolean {
    if (this.#foreignWatermark || this.#begun.size >= GROUPS_MAX) return false;
    return !this.#begun.has(group);
  }

  /** After a foreign watermark, returns true once for each group. */
  takeLostStoreGap(group: string): boolean {
    if (!this.#foreignWatermark || this.#begun.has(group)) return false;
    if (this.#begun.size < GROUPS_MAX) {
      this.#begun.add(group);
      this.#journal.set(BEGUN_KEY_PREFIX + group, true);
    }
    return true;
  }
}

/** What a `ConsumedGroup` uses of its `Membership`. */
interface Member {
  readonly name: string;
  readonly readers: Readers;
  readonly gap: PendingGap;
  isNamed: boolean;
  get isLeaving(): boolean;
  get isForMessages(): boolean;
  openMessages(): Reader;
  rejoinMessages(): void;
}

/** What it uses of the context that the memberships share. */
interface Context {
  readonly inbox: Inbox;
  readonly consumer?: Consumer;
}

/** The consumer's side of one `Membership`. Other clients never bar a reader. */
export class ConsumedGroup {
  readonly #member: Member;
  readonly #context: Context;
  /**
   * The session's last message before the consumer lost the group. The gateway
   * won't send the group's messages up to there again, even if unacknowledged.
   */
  barredAfter: number | undefined;

  constructor(member: Member, context: Context) {
    this.#member = member;
    this.#context = context;
  }

  /** True if `messages()` keeps its place while the session has no right. */
  get keepsPlace(): boolean {
    if (!this.#context.consumer || this.#member.isLeaving) return false;
    return this.#member.isForMessages || this.isBarred;
  }

  /** True if the consumer has lost its right to the group. See `ReaderState`. */
  get isBarred(): boolean {
    return this.#member.readers.messages?.state === "barred";
  }

  /**
   * Stops the reading, but keeps the place for `regain`. With a `refusal`, the
   * application is told that it has lost the group.
   */
  bar(refusal?: ErrorDetail): void {
    const reader = this.#member.openMessages();
    if (refusal) {
      this.#member.gap.noteLoss(refusal);
      this.#member.isNamed = false;
    }
    this.#member.readers.withdrawRejoins(reader);
    reader.state = "barred";
    this.barredAfter = this.#context.inbox.receivedId;
  }

  /** A group of `join` is lost only if the gateway refuses `regain`. */
  onOutside(refusal: ErrorDetail, isJoined: boolean): void {
    this.#member.isNamed = false;
    this.bar(isJoined || this.isBarred ? undefined : refusal);
  }

  /** Continues a barred reader, because the session may have its right again. */
  regain(): void {
    if (!this.isBarred) return;
    if (this.#member.isForMessages) this.#member.rejoinMessages();
  }

  /** Returns true if it has noted a gap, which it does once after a lost store. */
  noteGapIfStoreLost(): boolean {
    const { name, gap } = this.#member;
    if (!this.#context.consumer?.takeLostStoreGap(name)) return false;
    gap.noteForJoin();
    return true;
  }
}
