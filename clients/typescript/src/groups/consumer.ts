/**
 * What a consumer's store remembers of its groups, also after it has left them.
 * A consumer is a client with `acknowledge: "processed"`.
 */
import type { Journal, Stored } from "../stores/journal.js";

const STORE_LOST_KEY = "storeLost";
const BEGUN_KEY_PREFIX = "begun/";

/** The store remembers no further groups, and assumes the worst of them. */
const GROUPS_MAX = 10_000;

export class Consumer {
  readonly #journal: Journal;
  /** True if the application has processed messages with another store. */
  #isStoreLost = false;
  /** The groups that have had their gap since then. */
  readonly #begun = new Set<string>();

  constructor(journal: Journal) {
    this.#journal = journal;
  }

  restore(stored: Stored): void {
    this.#isStoreLost = stored.get(STORE_LOST_KEY) === true;
    for (const [group] of stored.list(BEGUN_KEY_PREFIX)) this.#begun.add(group);
  }

  /**
   * The application's watermark is of another store. Its next commit replaces
   * that watermark, so from then on only this store knows of the loss.
   */
  onStoreLost(): void {
    this.#isStoreLost = true;
    this.#journal.set(STORE_LOST_KEY, true);
    for (const group of this.#begun) {
      this.#journal.set(BEGUN_KEY_PREFIX + group, undefined);
    }
    this.#begun.clear();
  }

  /** After `onStoreLost`, returns true once for each group. */
  takeLostStoreGap(group: string): boolean {
    if (!this.#isStoreLost || this.#begun.has(group)) return false;
    if (this.#begun.size < GROUPS_MAX) {
      this.#begun.add(group);
      this.#journal.set(BEGUN_KEY_PREFIX + group, true);
    }
    return true;
  }
}
