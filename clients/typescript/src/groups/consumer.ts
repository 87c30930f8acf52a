/**
 * What a consumer's store remembers of its groups, also after it has left them.
 * A consumer is a client with `acknowledge: "processed"`.
 */
import type { Journal, Stored } from "../stores/journal.js";

const STORE_LOST_KEY = "storeLost";

/** Beyond this many groups in a set, the oldest are forgotten. */
const GROUPS_MAX = 10_000;

export class Consumer {
  readonly #journal: Journal;
  /** The groups that it has joined, or had a message of. */
  readonly #begun: StoredSet;
  /** True if the application has processed messages with another store. */
  #isStoreLost = false;
  /** The groups that have reported the lost store as a gap. */
  readonly #told: StoredSet;

  constructor(journal: Journal) {
    this.#journal = journal;
    this.#begun = new StoredSet(journal, "begun/");
    this.#told = new StoredSet(journal, "told/");
  }

  restore(stored: Stored): void {
    this.#begun.restore(stored);
    this.#isStoreLost = stored.get(STORE_LOST_KEY) === true;
    this.#told.restore(stored);
  }

  /** False if a rewind could bring a message that has been processed. */
  mayRewind(group: string): boolean {
    // A full set may have forgotten the group.
    if (this.#isStoreLost || this.#begun.isFull) return false;
    return !this.#begun.has(group);
  }

  onBegun(group: string): void {
    this.#begun.add(group);
  }

  /**
   * The application's watermark is of another store. Its next commit replaces
   * that watermark, so from then on only this store knows of the loss.
   */
  onStoreLost(): void {
    this.#isStoreLost = true;
    this.#journal.set(STORE_LOST_KEY, true);
    this.#told.clear();
  }

  /** After `onStoreLost`, returns true once for each group. */
  takeLostStoreGap(group: string): boolean {
    if (!this.#isStoreLost || this.#told.has(group)) return false;
    this.#told.add(group);
    return true;
  }
}

/** Names of groups, each under a key of its own. */
class StoredSet {
  readonly #journal: Journal;
  readonly #prefix: string;
  /** Oldest first. */
  readonly #names = new Set<string>();

  constructor(journal: Journal, prefix: string) {
    this.#journal = journal;
    this.#prefix = prefix;
  }

  restore(stored: Stored): void {
    for (const [name] of stored.list(this.#prefix)) this.#names.add(name);
  }

  get isFull(): boolean {
    return this.#names.size >= GROUPS_MAX;
  }

  has(name: string): boolean {
    return this.#names.has(name);
  }

  add(name: string): void {
    if (this.#names.has(name)) return;
    this.#names.add(name);
    this.#journal.set(this.#prefix + name, true);
    if (this.#names.size <= GROUPS_MAX) return;
    const [oldest] = this.#names;
    this.#delete(oldest!);
  }

  clear(): void {
    for (const name of this.#names) this.#delete(name);
  }

  #delete(name: string): void {
    this.#names.delete(name);
    this.#journal.set(this.#prefix + name, undefined);
  }
}
