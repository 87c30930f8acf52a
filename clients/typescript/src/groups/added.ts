/**
 * The groups that the server has added the session to, as far as their messages
 * show that. A new session is not in them.
 */
import type { Journal, Stored } from "../stores/journal.js";

const KEY_PREFIX = "added/";

/**
 * The client is not told when the server removes it from a group, so beyond this
 * many, the oldest are forgotten.
 */
const ADDED_GROUPS_MAX = 1_000;

export class AddedGroups {
  readonly #journal: Journal;
  /** Oldest first. */
  readonly #names = new Set<string>();

  constructor(journal: Journal) {
    this.#journal = journal;
  }

  get names(): string[] {
    return [...this.#names];
  }

  restore(stored: Stored): void {
    for (const [name] of stored.list(KEY_PREFIX)) this.#names.add(name);
  }

  add(name: string): void {
    if (this.#names.has(name)) return;
    this.#names.add(name);
    this.#journal.set(KEY_PREFIX + name, true);
    if (this.#names.size <= ADDED_GROUPS_MAX) return;
    const [oldest] = this.#names;
    this.delete(oldest!);
  }

  delete(name: string): void {
    if (this.#names.delete(name)) {
      this.#journal.set(KEY_PREFIX + name, undefined);
    }
  }

  clear(): void {
    for (const name of this.names) this.delete(name);
  }
}
