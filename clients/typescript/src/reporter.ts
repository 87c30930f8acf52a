/**
 * Tells the application whether the client has a socket, and what it has missed.
 * It keeps a short swap of sockets for a renewal to itself.
 */
import { isThenable } from "./base/async.js";
import type { Events } from "./events.js";
import type { Gap } from "./groups/gaps.js";
import { type SocketEnd, WOKEN } from "./link/connection.js";
import type { ClientEvents, Status } from "./options.js";
import type { Upstream } from "./wire/frames.js";
import { frameToJson } from "./wire/json.js";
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
  #hasConnected = false;
  /** Counts each `connected` but the first, while its listeners run or await. */
  #runningReconnects = 0;
  #hasWarnedOfReopening = false;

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
    if (isSwap) return;
    if (this.#hasConnected) return void this.#emitReconnect(event);
    this.#hasConnected = true;
    this.#events.emit("connected", event);
  }

  async #emitReconnect(event: ClientEvents["connected"]): Promise<void> {
    this.#runningReconnects++;
    try {
      const pending = this.#events.emit("connected", event).filter(isThenable);
      if (pending.length > 0) await Promise.all(pending);
    } finally {
      this.#runningReconnects--;
    }
  }

  onEnd(end: SocketEnd): void {
    const isSwap = end.hasSuccessor || end.code === CLOSE_TOKEN_REFUSED;
    if (isSwap && this.#status === "connected") {
      this.#swapTimer ??= setTimeout(() => this.#report(end), SWAP_MS_MAX);
    }
    if (!this.#swapTimer || end.code === CLOSE_SESSION_ENDED) this.#report(end);
  }

  /** A listener gets plain data, which takes a conversion of its own. */
  onSent(sent: Upstream, repeat: boolean): void {
    if (!this.#events.hasListener("frame")) return;
    const frame = JSON.parse(frameToJson(sent));
    this.#events.emit("frame", { direction: "sent", frame, repeat });
  }

  /** With `isShown`, a hook or a watch has shown the gap. */
  onGap(gap: Gap, isShown: boolean): Promise<unknown> {
    if (!isShown) this.#events.warnIfUnheard("gap", warningOf(gap));
    return this.#events.emitAndWait("gap", gap);
  }

  /** Warns if a listener of `connected` makes a `call` whose loop runs already. */
  onReadAgain(call: string): void {
    if (this.#runningReconnects === 0 || this.#hasWarnedOfReopening) return;
    this.#hasWarnedOfReopening = true;
    console.warn(
      `oncewire-client: a listener of "connected" has called client.${call} again, so you get its messages twice. Loops survive reconnects: make that call once, outside the listener`,
    );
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
  const what = group ? `messages of ${name}` : "direct messages";
  return `${what}, and perhaps others, may be missing. Reload your data in client.on("gap", ...). A history rule makes a group's gaps rare`;
}
