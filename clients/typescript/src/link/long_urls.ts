/** Names the likely cause if a long URL keeps failing. A browser hides the status. */

/** nginx's default limit for a request line. */
const USUAL_LENGTH_MAX = 8 * 1024;
const FAILURES_BEFORE_ERROR = 3;

export class LongUrls {
  /** The sockets with a long URL that have failed since one has opened. */
  #failures = 0;

  onOpened(): void {
    this.#failures = 0;
  }

  /** A socket has not opened. Returns an error once in each run of failures. */
  onFailed({ length }: string): Error | undefined {
    if (length <= USUAL_LENGTH_MAX) return undefined;
    this.#failures++;
    if (this.#failures !== FAILURES_BEFORE_ERROR) return undefined;
    return new Error(
      `a URL of ${length} bytes keeps failing to connect, and may be too long: many proxies allow 8 KiB, and the gateway 64 KiB. Put fewer roles and groups into the token, or use wildcard roles`,
    );
  }
}
