/**
 * Lets a consumer notice that its store is not the one which has last processed
 * messages. A consumer is a client with `acknowledge: "processed"`.
 */
import type { Journal, Stored } from "../stores/journal.js";

const STORE_LOST_KEY = "storeLost";
const BEGUN_KEY_PREFIX = "begun/";
/** Stands for a foreign watermark whose text was not stored. It equals no watermark. */
const UNKNOWN_WATERMARK = "unknown";

/** The store remembers no further groups, and assumes the worst of them. */
const GROUPS_MAX = 10_000;

/** What the store remembers of all groups, also of those that were left. */
export class LostStore {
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
  takeGap(group: string): boolean {
    if (!this.#foreignWatermark || this.#begun.has(group)) return false;
    if (this.#begun.size < GROUPS_MAX) {
      this.#begun.add(group);
      this.#journal.set(BEGUN_KEY_PREFIX + group, true);
    }
    return true;
  }
}
