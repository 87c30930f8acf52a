/**
 * The tokens that resumes have named without getting `renewed`. The session may
 * have had each of them for a while. So a group may have been taken away and
 * given back, which the next `renewed` does not show.
 */
import type { ClientUrl } from "./client_url.js";

/** Beyond this many tokens, any group may have been taken away. */
const STRAYS_MAX = 100;

/** How long a handshake that the client has given up may still be under way. */
const LATE_MS = 120_000;

interface Stray {
  readonly url: ClientUrl;
  /** The resumes that have named it, and were not refused. */
  unanswered: number;
  /**
   * Until this time of `performance.now`, it may yet reach the gateway, and
   * replace a later token.
   */
  lateUntil?: number;
}

export class StrayTokens {
  readonly #strays = new Map<string | undefined, Stray>();
  #hasOverflowed = false;

  onNamed(url: ClientUrl): void {
    const stray = this.#strays.get(url.token);
    if (stray) stray.unanswered++;
    else if (this.#strays.size >= STRAYS_MAX) this.#hasOverflowed = true;
    else this.#strays.set(url.token, { url, unanswered: 1 });
  }

  /** The token stays a stray, because a revocation can overtake `renewed`. */
  onRefused({ token }: ClientUrl): void {
    const stray = this.#strays.get(token);
    if (stray) stray.unanswered--;
  }

  onGivenUp({ token }: ClientUrl): void {
    const stray = this.#strays.get(token);
    if (stray) stray.lateUntil = performance.now() + LATE_MS;
  }

  /**
   * A ready socket has ended. Forgets the handshakes whose time is over: had one
   * of them arrived, it would have replaced that socket earlier.
   */
  onSocketEnd(): void {
    for (const [token, { lateUntil }] of this.#strays) {
      if (lateUntil && lateUntil < performance.now()) {
        this.#strays.delete(token);
      }
    }
  }

  /**
   * The session has gone from the token of `before` to that of `after`, and is
   * in `groups`. Returns those that it may have left in between. With
   * `wasRevoked`, equal claims prove nothing, since a `connect` handler may have
   * given other rights for them.
   */
  onRenewed(
    before: ClientUrl | undefined,
    after: ClientUrl,
    groups: string[],
    wasRevoked: boolean,
  ): string[] {
    let kept = this.#hasOverflowed ? [] : groups;
    this.#hasOverflowed = false;
    for (const [token, { url, unanswered, lateUntil }] of this.#strays) {
      const isBefore = token === before?.token;
      if (!lateUntil || (isBefore && wasRevoked)) this.#strays.delete(token);
      if (isBefore || token === after.token) continue;
      const isInDoubt = wasRevoked && unanswered > 0;
      // After a restart, the session's earlier token is not known.
      if (url.rights === (before ?? after).rights && !isInDoubt) continue;
      kept = kept.filter((group) => url.groups.includes(group));
    }
    return groups.filter((group) => !kept.includes(group));
  }
}
