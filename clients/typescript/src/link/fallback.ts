/**
 * Chooses the transport. A browser does not reveal why a WebSocket has failed, so
 * this asks the gateway beside the ordinary attempts: WebSockets are blocked if
 * `HEAD` is answered before and after a check socket that is not.
 */
import { deferred, within } from "../base/async.js";
import { withoutTokens } from "../base/query.js";
import { jsonCodec } from "../wire/json.js";
import { CLOSE_SESSION_ENDED } from "../wire/socket.js";
import type { Probe } from "./probe.js";
import { OPENERS, type Transport } from "./race.js";
import { visit } from "./visit.js";
import { TICKS_PER_TIMEOUT } from "./watchdog.js";

/** The time for the check sockets. One begins in each tick, or when one fails. */
const CHECK_TICKS = 3;
/** The pause after a diagnosis doubles up to this, until a socket works. */
const PAUSE_TICKS_MAX = 4 * TICKS_PER_TIMEOUT;
/** So many sockets over HTTP may fail in a row, as at a dead gateway of a cluster. */
const HTTP_FAILURES_MAX = 3;
/** The time on HTTP until the next check, which doubles. */
const RETURN_TICKS_MIN = 2 * TICKS_PER_TIMEOUT;
const RETURN_TICKS_MAX = 60 * TICKS_PER_TIMEOUT;

const NO_WEBSOCKET = "a proxy blocks WebSockets";
const NO_HTTP =
  "long polling fails because of a proxy, allowed_origins or an older gateway";
const CAUSES = {
  auto: `${NO_WEBSOCKET}, and ${NO_HTTP}`,
  websocket: NO_WEBSOCKET,
  http: NO_HTTP,
};

export interface FallbackOwner {
  /** WebSockets are blocked, and the next attempt uses HTTP. */
  onBlocked(): void;
  /** The client is on HTTP, and a check has passed. */
  onUnblocked(): void;
  /** The gateway is up, but no allowed transport works. Called once in a row. */
  onStuck(error: Error): void;
}

export class Fallback {
  /** The transport of the last socket that has delivered a frame. */
  current: Transport;
  /** The transport for the next socket. */
  next: Transport;
  readonly #option: Transport | "auto";
  readonly #tickMs: number;
  readonly #probe: Probe;
  readonly #owner: FallbackOwner;
  readonly #stopped = deferred();
  /** The URL of the latest socket. */
  #url = "";
  #ticks = 0;
  /** The tick from which a diagnosis may begin, and the pause after that one. */
  #diagnoseAt = 0;
  #pauseTicks = 1;
  #returnAt = Infinity;
  #returnTicks = RETURN_TICKS_MIN;
  #isDiagnosing = false;
  /** Counts the events that make a running diagnosis outdated. */
  #epoch = 0;
  /** True if the last diagnosis since a socket has worked has found a block. */
  #isBlocked = false;
  /** False once the failures since a socket has worked have an explanation. */
  #mayReport = true;
  #httpFailures = 0;

  constructor(
    option: Transport | "auto",
    responseTimeoutMs: number,
    probe: Probe,
    owner: FallbackOwner,
  ) {
    this.#option = option;
    this.#tickMs = responseTimeoutMs / TICKS_PER_TIMEOUT;
    this.#probe = probe;
    this.#owner = owner;
    this.current = option === "http" ? option : "websocket";
    this.next = this.current;
  }

  stop(): void {
    this.#epoch++;
    this.#stopped.resolve();
  }

  tick(): void {
    if (++this.#ticks < this.#returnAt) return;
    this.#returnTicks = Math.min(2 * this.#returnTicks, RETURN_TICKS_MAX);
    this.#returnAt = this.#ticks + this.#returnTicks;
    void this.#check(CHECK_TICKS).then(
      (hasPassed) => hasPassed && this.#owner.onUnblocked(),
    );
  }

  /** A socket has delivered its first frame. */
  onWorked(url: string, transport: Transport): void {
    if (transport === "websocket") {
      this.#returnAt = Infinity;
    } else if (this.current !== transport) {
      this.#returnTicks = RETURN_TICKS_MIN;
      this.#returnAt = this.#ticks + RETURN_TICKS_MIN;
    }
    this.#url = url;
    this.current = transport;
    this.next = transport;
    this.#epoch++;
    this.#diagnoseAt = 0;
    this.#pauseTicks = 1;
    this.#isBlocked = false;
    this.#mayReport = true;
    this.#httpFailures = 0;
  }

  /** A socket still has no frame. */
  onSlow(url: string): void {
    if (!this.#isBlocked) void this.#diagnose(url);
  }

  /** A socket has ended without a sign of the gateway. */
  onFailed(url: string, reason: string): void {
    if (this.next === "http" && ++this.#httpFailures <= HTTP_FAILURES_MAX) {
      return;
    }
    // If neither transport works, either may be the first to recover.
    if (this.#option === "auto" && this.#isBlocked && !this.#mayReport) {
      this.next = this.next === "http" ? "websocket" : "http";
    }
    void this.#diagnose(url, reason);
  }

  async #diagnose(url: string, reason?: string): Promise<void> {
    if (this.#isDiagnosing || this.#ticks < this.#diagnoseAt) return;
    this.#isDiagnosing = true;
    this.#url = url;
    const epoch = this.#epoch;
    const isUp = async () =>
      epoch === this.#epoch && (await this.#probe.isUp(url));
    const wasUp = await isUp();
    const hasPassed = wasUp && (await this.#checkSeveral(epoch));
    const isBlocked = wasUp && !hasPassed && (await isUp());
    this.#isDiagnosing = false;
    if (epoch !== this.#epoch) return;

    const wasBlocked = this.#isBlocked;
    this.#isBlocked = isBlocked;
    if (isBlocked && !wasBlocked) {
      if (this.#option !== "auto") return;
      this.next = "http";
      return this.#owner.onBlocked();
    }
    this.#diagnoseAt = this.#ticks + this.#pauseTicks;
    this.#pauseTicks = Math.min(2 * this.#pauseTicks, PAUSE_TICKS_MAX);
    if (hasPassed) {
      this.next = "websocket";
      // After many refusals, Firefox delays a check until it looks blocked.
      this.#mayReport = false;
    } else if (isBlocked && this.#mayReport) {
      // Only a whole attempt that fails between two findings is worth an error.
      this.#mayReport = false;
      const cause = `the gateway is up, but ${CAUSES[this.#option]}`;
      this.#owner.onStuck(new Error(reason ? `${cause} (${reason})` : cause));
    }
  }

  /** One socket may fail only because it has met a dead gateway of a cluster. */
  async #checkSeveral(epoch: number): Promise<boolean> {
    if (this.#option === "http") return false;
    const checks = [];
    for (let ticks = CHECK_TICKS; ticks > 0 && epoch === this.#epoch; ticks--) {
      const check = this.#check(ticks);
      checks.push(check);
      if (await within(this.#tickMs, check)) return true;
    }
    return (await Promise.all(checks)).includes(true);
  }

  /** Resolves to true if a WebSocket without a session reaches the gateway. */
  async #check(ticks: number): Promise<boolean> {
    const url = withoutTokens(this.#url, { awps_connection_id: "check" });
    const { code, status } = await visit(
      OPENERS.websocket,
      url,
      jsonCodec.subprotocol,
      { timeoutMs: ticks * this.#tickMs, stopped: this.#stopped.promise },
    );
    return code === CLOSE_SESSION_ENDED || status !== undefined;
  }
}
