/**
 * Tells the next client of the store about the new tokens that resumes have
 * named since the last `renewed`. Like `StrayTokens`, which ends with its client,
 * it finds the groups that such a token may have taken away for a while.
 */
import type { Journal, Stored } from "../stores/journal.js";
import type { ClientUrl } from "./client_url.js";

const KEY = "unansweredTokens";

/** What all the tokens have in common. */
interface Summary {
  /** See `ClientUrl.rights`. Absent if they differ, or are not known. */
  rights?: string;
  groups: string[];
}

export class UnansweredTokens {
  readonly #journal: Journal;
  /** The tokens of earlier clients. */
  #inherited: Summary | undefined;
  /** Those, and this client's. */
  #all: Summary | undefined;

  constructor(journal: Journal) {
    this.#journal = journal;
  }

  restore(stored: Stored): void {
    this.#inherited = stored.get(KEY);
    this.#all = this.#inherited;
  }

  /**
   * Resolves when a resume may name the token. After a revocation, its claims
   * prove nothing, since a `connect` handler may give other rights for them.
   */
  add(url: ClientUrl, followsRevocation: boolean): Promise<void> {
    const { rights, groups } = this.#all ?? url;
    // Without roles, `rights` is the token itself, which must not be stored.
    const areKnown = !followsRevocation && url.rights !== url.token;
    this.#all = {
      rights: areKnown && rights === url.rights ? rights : undefined,
      groups: groups.filter((group) => url.groups.includes(group)),
    };
    this.#journal.set(KEY, this.#all);
    return this.#journal.flush();
  }

  /** Whether an earlier client's token may have lacked a group that `url` gives. */
  mayHaveTaken(group: string, url: ClientUrl): boolean {
    if (!this.#inherited) return false;
    const { rights, groups } = this.#inherited;
    return rights !== url.rights && !groups.includes(group);
  }

  clear(): void {
    if (this.#all) this.#journal.set(KEY, undefined);
    this.#inherited = undefined;
    this.#all = undefined;
  }
}
