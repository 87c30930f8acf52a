/**
 * Tells the application whether the client has a socket, and what it has missed.
 * It keeps a short swap of sockets for a renewal to itself.
 */
import type { Events } from "./events.js";
import type { Gap } from "./groups/gaps.js";
import { type SocketEnd, WOKEN } from "./link/connection.js";
import type { ClientEvents, SessionLost, Status } from "./options.js";
import { NO_ROUTE } from "./wire/responses.js";
import { CLOSE_SESSION_ENDED, CLOSE_TOKEN_REFUSED } from "./wire/socket.js";

const SWAP_MS_MAX = 2_000;

export class Reporter {
  readonly #events: Events;
  #status: Status = "idle";
  /** Runs during a swap, and reports it if it takes too long. */
  #swapTimer: ReturnType<typeof setTimeout> | undefined;
  /** Why the last socket or attempt ended, if any has. */
  #lastReason: string | undefined;
  #isMessagesCalled = false;
  /** The warning of a lost session, until `messages()` is called. */
  #lossWarning: string | undefined;

  constructor(events: Events) {
    this.#events = events;
  }

  get status(): Status {
    return this.#status;
  }

  setStatus(status: Status): void {
    clearTimeout(this.#swapTimer);
    this.#swapTimer = undefined;
    if (this.#status === status || this.#status === "closed") return;
    this.#status = status;
    this.#events.emit("status", status);
  }

  onConnected(event: ClientEvents["connected"]): void {
    const isSwap = this.#swapTimer !== undefined && event.resumed;
    this.setStatus("connected");
    if (!isSwap) this.#events.emit("connected", event);
  }

  onEnd(end: SocketEnd): void {
    const isSwap = end.hasSuccessor || end.code === CLOSE_TOKEN_REFUSED;
    if (isSwap && this.#status === "connected") {
      this.#swapTimer ??= setTimeout(() => this.#report(end), SWAP_MS_MAX);
    }
    if (!this.#swapTimer || end.code === CLOSE_SESSION_ENDED) this.#report(end);
  }

  /** With `isShown`, a hook or a watch has shown the gap. */
  onGap(gap: Gap, isShown = false): Promise<unknown> {
    if (!isShown) this.#events.warnIfUnheard("gap", warningOf(gap));
    return this.#events.emitAndWait("gap", gap);
  }

  onSessionLost(event: SessionLost): void {
    this.#lossWarning = `the session is lost (${event.reason}), and with it any sends to its user or connection, and the groups that your server has added. Reload that data in client.on("sessionLost", ...)`;
    this.#warnOfLoss();
    this.#events.emit("sessionLost", event);
  }

  onMessagesCalled(): void {
    this.#isMessagesCalled = true;
    this.#warnOfLoss();
  }

  /** With a wrong address, the client would otherwise wait in silence. */
  warnOfFailure({ code, reason }: SocketEnd): void {
    if (reason === WOKEN) return;
    const isFirst =
      this.#status === "connecting" && this.#lastReason === undefined;
    const hasLostRoute = reason === NO_ROUTE && this.#lastReason !== NO_ROUTE;
    this.#lastReason = reason;
    if (!isFirst && !hasLostRoute) return;
    if (code === CLOSE_SESSION_ENDED) return;
    if (this.#events.hasListener("disconnected")) return;
    const cause = reason || `close code ${code}`;
    console.warn(`oncewire-client: can't connect, and keeps trying: ${cause}`);
  }

  /** Only `messages()` reads what is lost with a session and gives no gap. */
  #warnOfLoss(): void {
    if (!this.#isMessagesCalled || !this.#lossWarning) return;
    this.#events.warnIfUnheard("sessionLost", this.#lossWarning);
    this.#lossWarning = undefined;
  }

  #report({ code, reason }: SocketEnd): void {
    if (this.#status === "connected") this.setStatus("reconnecting");
    this.#events.emit("disconnected", { code, reason });
  }
}

function warningOf({ group, error }: Gap): string {
  const name = JSON.stringify(group);
  if (error) {
    return `the client is out of the group ${name} (${error.message}). Handle that in client.on("gap", ...)`;
  }
  return `messages of ${name}, and perhaps of other groups, may be missing. Reload your data in client.on("gap", ...). A history rule makes gaps rare`;
}
