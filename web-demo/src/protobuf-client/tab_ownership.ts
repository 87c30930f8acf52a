/**
 * Decides which tab owns a session. Duplicating a tab copies its sessionStorage, and two tabs on one session would steal each
 * other's messages. The owner holds a Web Lock named after the session until its page is unloaded.
 */

/** The time to wait for the previous page to release the lock, unless a live owner responds first. */
const LOCK_TIMEOUT_MS = 3_000;

const CHANNEL = "oncewire-sessions";

type OwnershipMessage = { query: string } | { owned: string };

export class TabOwnership {
  readonly #locks: LockManager | undefined;
  #release: (() => void) | undefined;

  constructor(locks: LockManager | undefined) {
    this.#locks = locks;
  }

  /**
   * Tries to become the owner of a session. Returns false if another page owns it, or if the browser has no Web Locks.
   */
  async claim(connectionId: string): Promise<boolean> {
    this.release();
    if (this.#locks === undefined) return false;
    const locks = this.#locks;
    const channel = new BroadcastChannel(CHANNEL);
    const isOwner = await new Promise<boolean>((resolve) => {
      const request = new AbortController();
      let isDecided = false;
      const decide = (owns: boolean) => {
        isDecided = true;
        resolve(owns);
      };
      const giveUp = () => {
        if (isDecided) return;
        decide(false);
        request.abort();
      };
      const hold = () => {
        // Chromium may miss an early abort. Returning here releases the lock as soon as it is granted.
        if (isDecided) return;
        decide(true);
        return new Promise<void>((release) => this.#own(connectionId, release));
      };
      locks.request(`oncewire session ${connectionId}`, { signal: request.signal }, hold).catch(giveUp);
      channel.onmessage = ({ data }: MessageEvent<OwnershipMessage>) => {
        if ("owned" in data && data.owned === connectionId) giveUp();
      };
      channel.postMessage({ query: connectionId } satisfies OwnershipMessage);
      setTimeout(giveUp, LOCK_TIMEOUT_MS);
    });
    channel.close();
    return isOwner;
  }

  release(): void {
    this.#release?.();
    this.#release = undefined;
  }

  #own(connectionId: string, release: () => void): void {
    const channel = new BroadcastChannel(CHANNEL);
    channel.onmessage = ({ data }: MessageEvent<OwnershipMessage>) => {
      if ("query" in data && data.query === connectionId) channel.postMessage({ owned: connectionId } satisfies OwnershipMessage);
    };
    this.#release = () => {
      channel.close();
      release();
    };
  }
}
