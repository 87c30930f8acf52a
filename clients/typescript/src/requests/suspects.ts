/**
 * Finds a request that ends every session which sends it. The close code does
 * not say which of the requests in flight the gateway could not read. So they
 * all become suspects, and requests go one at a time until none is left.
 */
import { CLOSE_INVALID_MESSAGE, CLOSE_TOO_LARGE } from "../wire/socket.js";

export class Suspects<Request> {
  readonly #suspects = new Set<Request>();
  #culprit: Request | undefined;

  get isEmpty(): boolean {
    return this.#suspects.size === 0;
  }

  /** The suspect that has ended a socket on its own. */
  get culprit(): Request | undefined {
    return this.#culprit;
  }

  /** A socket has closed with `code`, while `inFlight` had no answer. */
  onSocketEnd(code: number, inFlight: Request[]): void {
    if (code !== CLOSE_INVALID_MESSAGE && code !== CLOSE_TOO_LARGE) return;
    // One close proves nothing: it may be due to a frame that is no request.
    if (inFlight.length === 1 && this.#suspects.has(inFlight[0]!)) {
      this.#culprit = inFlight[0];
    }
    for (const request of inFlight) this.#suspects.add(request);
  }

  /** Forgets a request that has ended. */
  delete(request: Request): void {
    this.#suspects.delete(request);
    if (this.#culprit === request) this.#culprit = undefined;
  }
}
