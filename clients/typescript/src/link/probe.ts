/**
 * Spares a browser the sockets that would fail. Firefox delays each socket
 * after a failed one, longer each time and for up to a minute, which can cost
 * the session. So after a few failures, an attempt first asks by HTTP whether
 * the gateway is there.
 */
import { deferred, ignore, within } from "../base/async.js";
import { isBrowser } from "../base/host.js";

/** Firefox's delay after this many failed sockets is below a second. */
const FAILURES_BEFORE_PROBES = 3;

/**
 * Something may block only the probes, so a socket is tried all the same after
 * a pause. These are its lengths, in multiples of `responseTimeoutMs`.
 */
const PAUSE = { first: 2, max: 16 };

/**
 * This many pauses have the first length, and cover a session's default
 * retention. Later ones double, because Firefox forgets its failures only after
 * more than a minute without one.
 */
const SHORT_PAUSES = 5;

const VIOLATION = "securitypolicyviolation";

export class Probe {
  readonly #timeoutMs: number;
  readonly #stopped = deferred();
  /** False without `fetch`, and once the page's policy has blocked a probe. */
  #isPossible = typeof fetch === "function";
  /** The URL of the latest probe. */
  #url = "";
  /** The sockets in a row that have not opened. */
  #failures = 0;
  /** When the last of them failed, by `performance.now`. */
  #failedAt = 0;
  /**
   * True once a probe has been answered since the last open socket. If the next
   * socket fails all the same, that answer may have come from a proxy.
   */
  #wasAnswered = false;

  constructor(responseTimeoutMs: number) {
    this.#timeoutMs = responseTimeoutMs;
  }

  start(): void {
    globalThis.addEventListener?.(VIOLATION, this.#onViolation);
  }

  stop(): void {
    this.#stopped.resolve();
    globalThis.removeEventListener?.(VIOLATION, this.#onViolation);
  }

  /** True if the next socket should wait for `ask`. */
  get isNeeded(): boolean {
    const pauses = this.#failures - FAILURES_BEFORE_PROBES;
    if (!this.#isPossible || !isBrowser() || pauses < 0) return false;
    const doublings = Math.max(pauses + 1 - SHORT_PAUSES, 0);
    // Firefox adds up the failures of all tabs, so an offline page rarely tries.
    const isOffline = globalThis.navigator?.onLine === false;
    const timeouts = isOffline
      ? PAUSE.max
      : Math.min(PAUSE.first * 2 ** doublings, PAUSE.max);
    return performance.now() - this.#failedAt < timeouts * this.#timeoutMs;
  }

  /** Resolves to true if the gateway of `socketUrl` answers in time. */
  async ask(socketUrl: string): Promise<boolean> {
    // At first, any answer will do, since Azure's service sends no CORS header.
    // Only with that header can a page tell the gateway from a proxy's 502.
    const isStrict = this.#wasAnswered || globalThis.crossOriginIsolated;
    const isAnswered = isStrict
      ? await this.isUp(socketUrl)
      : (await this.#statusOf(socketUrl, "no-cors")) < 500;
    this.#wasAnswered ||= isAnswered;
    return isAnswered;
  }

  /** Like `ask`, but only the gateway's own answer will do. */
  async isUp(socketUrl: string): Promise<boolean> {
    return (await this.#statusOf(socketUrl, "cors")) === 204;
  }

  /** Resolves to `NaN` without a response. */
  async #statusOf(socketUrl: string, mode: RequestMode): Promise<number> {
    if (!this.#isPossible) return NaN;
    // It asks for the socket's path, since a proxy may forward no other.
    this.#url = socketUrl.split("?")[0]!.replace(/^ws/, "http");
    const abort = new AbortController();
    const { signal } = abort;
    const asked = fetch(this.#url, { method: "HEAD", mode, signal });
    const ended = Promise.race([asked, this.#stopped.promise]);
    const response = await within(this.#timeoutMs, ended).catch(ignore);
    if (response) return response.status;
    abort.abort();
    return NaN;
  }

  onSocketOpened(): void {
    this.#failures = 0;
    this.#wasAnswered = false;
  }

  onSocketFailed(): void {
    this.#failures++;
    this.#failedAt = performance.now();
  }

  readonly #onViolation = (event: SecurityPolicyViolationEvent): void => {
    const { disposition, blockedURI } = event;
    // A browser may name only the origin.
    const isProbe = blockedURI !== "" && this.#url.startsWith(blockedURI);
    if (isProbe && disposition === "enforce") this.#isPossible = false;
  };
}
