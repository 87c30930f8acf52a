/**
 * Keeps the session's access token current. A renewal is a resume that names a
 * new token, so this decides when to ask `getUrl`, which token a resume names,
 * and when a working socket is swapped for that.
 */
import { backoff, type Deferred, deferred } from "./async.js";
import type { ClientUrl } from "./client_url.js";
import type { SocketEnd } from "./connection.js";
import type { Downstream } from "./frames.js";
import { CLOSE_SESSION_ENDED, CLOSE_TOKEN_REFUSED } from "./socket.js";
import { isDoubtful } from "./token_route.js";

/** The least time between two checks for new rights. */
const CHECK_INTERVAL_MS = 5_000;

/** Timers stand still while a machine sleeps, so none is set for longer. */
const TIMER_MS_MAX = 5_000;

/** The delays between the attempts at a renewal that is due. */
const RETRY_MS = { first: 400, max: 60_000 };

/**
 * After an outage, all clients return at once. Each puts off what has become
 * due meanwhile by a random time up to this.
 */
const OUTAGE_SPREAD_MS = 20_000;

/** A page gets these when it is shown again, and when it is thawed. */
const PAGE_EVENTS = ["visibilitychange", "resume"];

export interface RenewalOwner {
  /** Calls `getUrl`, and passes its result to `offer`. */
  askForUrl(): Promise<unknown>;
  /** Resumes the session on a second socket. */
  swap(): void;
  /** The id that the next request will get. */
  nextRequestId(): number;
  /**
   * The session has the token of `url`, and is in `groups`. `named` are the
   * groups that this token names and the previous one did not.
   */
  onRenewed(url: ClientUrl, groups: string[], named: string[]): void;
  /** The gateway keeps refusing the tokens that `getUrl` returns. */
  onRefused(reason: string): void;
  onError(error: Error): void;
}

export class Renewal {
  readonly #owner: RenewalOwner;
  /** `resuming` lasts from a socket's first frame until its `renewed`. */
  #socket: "none" | "resuming" | "ready" = "none";
  /** The URL whose token the session has. A restored session's is unknown. */
  #accepted: ClientUrl | undefined;
  /** False once that token is revoked, or has expired. */
  #isUsable = false;
  /** A newer URL, whose token the gateway has yet to accept or refuse. */
  #offered: ClientUrl | undefined;
  /** The URL whose token the latest resume has named. */
  #named: ClientUrl | undefined;
  /** The groups of the latest `renewed`. */
  #groups: string[] | undefined;
  /** True if a resume got no `renewed`, as from Azure's service. */
  #isIgnored = false;
  /** True if the latest resume has followed a failed one. */
  #followsOutage = false;
  /** True if the page has woken without a socket, and has yet to check. */
  #hasWoken = false;
  /** The offers that the gateway has refused in a row. */
  #refusals = 0;
  /** The attempts in a row that have failed, or left a renewal due. */
  #failures = 0;
  /** These two times are those of `performance.now`. */
  #retryAt = 0;
  #checkAt = 0;
  /** A check that has yet to begin. */
  #check: Deferred<boolean> | undefined;
  /** The latest attempt, which began after the requests below `nextId`. */
  #attempt: { nextId: number; succeeded: Promise<boolean> } | undefined;
  #isAttempting = false;
  #swapped: Deferred<boolean> | undefined;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(owner: RenewalOwner) {
    this.#owner = owner;
  }

  /** See `ClientUrl.rights`. Absent if they can't change in this session. */
  get rights(): string | undefined {
    return this.#isIgnored ? undefined : this.#accepted?.rights;
  }

  /** True if a resume must wait for `getUrl`. */
  get needsUrl(): boolean {
    return !this.#offered && !this.#isUsable;
  }

  start(): void {
    globalThis.addEventListener?.("online", this.#onWake);
    for (const event of PAGE_EVENTS) {
      globalThis.document?.addEventListener?.(event, this.#onWake);
    }
  }

  stop(): void {
    globalThis.removeEventListener?.("online", this.#onWake);
    for (const event of PAGE_EVENTS) {
      globalThis.document?.removeEventListener?.(event, this.#onWake);
    }
    this.#socket = "none";
    this.#schedule();
  }

  /**
   * Takes a result of `getUrl` that is for the session's hub and user, if the
   * session needs its token. Each new one costs a call of the `connect` handler.
   */
  offer(url: ClientUrl): void {
    if (!this.#isUsable) {
      this.#offered = url;
    } else if (url.token && url.token !== this.#accepted?.token) {
      this.#offered = this.#wants(url) ? url : undefined;
    }
  }

  /**
   * Returns the token for a resume that follows this many failed ones. A new
   * token needs the `connect` handler, which may be down, so every second
   * attempt makes do with the session's own.
   */
  nameToken(failures: number): string | undefined {
    this.#followsOutage = failures > 0;
    const keepsToken = this.#isUsable && failures % 2 === 1;
    const offered = keepsToken ? undefined : this.#offered;
    this.#named = offered ?? this.#accepted;
    return this.#named?.token;
  }

  /**
   * Asks `getUrl`, and renews if the rights differ. An attempt that began after
   * the request `id` will do. Resolves to false if it has failed.
   */
  check(id = Infinity): Promise<boolean> {
    const attempt = this.#attempt;
    if (attempt && id < attempt.nextId) return attempt.succeeded;
    this.#check ??= deferred();
    const { promise } = this.#check;
    this.#schedule();
    return promise;
  }

  /** True if the session was not in the group when this socket got it. */
  wasOutside(group: string): boolean {
    return this.#groups?.includes(group) === false;
  }

  /** `url` has opened a new session. */
  onSession(url: ClientUrl): void {
    this.#offered = undefined;
    this.#accept(url, undefined);
  }

  onResumed(): void {
    this.#socket = "resuming";
  }

  onFrame(frame: Downstream): void {
    const url = this.#named;
    if (this.#socket !== "resuming" || !url) return;
    if (frame.type === "pong") {
      this.#accept(url, undefined, true);
    } else if (frame.type === "system" && frame.event === "renewed") {
      const { groups = [] } = frame;
      const before = this.#accepted?.groups ?? [];
      const named = url.groups.filter((group) => !before.includes(group));
      this.#accept(url, groups);
      this.#owner.onRenewed(url, groups, named);
    }
  }

  /** The session's socket, or an attempt to open one, has ended. */
  onEnd(end: SocketEnd): void {
    const wasReady = this.#socket === "ready";
    this.#socket = "none";
    if (!end.hasSuccessor) this.#swapped?.resolve(false);
    if (end.code !== CLOSE_TOKEN_REFUSED) return;
    if (wasReady) this.#isUsable = false;
    else this.#onNamedRefused(end.reason);
  }

  /** The second socket has ended, and the first still has the session. */
  onSwapFailed({ code, reason }: SocketEnd): void {
    this.#swapped?.resolve(false);
    if (code === CLOSE_TOKEN_REFUSED) {
      this.#onNamedRefused(reason);
    } else if (code !== CLOSE_SESSION_ENDED) {
      const cause = reason || `close code ${code}`;
      this.#owner.onError(new Error(`a renewal has failed: ${cause}`));
    }
  }

  /** From now on, a refusal is about the URL of a new session. */
  onSessionLost(): void {
    this.#named = undefined;
  }

  readonly #onWake = (): void => {
    if (globalThis.document?.hidden) return;
    if (this.#socket === "ready") void this.check();
    else this.#hasWoken = true;
  };

  /** Whether `url` should replace a token that is still usable. */
  #wants(url: ClientUrl): boolean {
    // After a failure, `renewed` tells the application that all is well again.
    if (this.#untilDue() <= 0 || this.#failures > 0) return true;
    // A resume that asks for the address is not looking for other rights.
    return this.#isAttempting && url.rights !== this.rights;
  }

  #accept(url: ClientUrl, groups?: string[], isIgnored = false): void {
    if (url !== this.#accepted) {
      this.#failures = 0;
      this.#retryAt = 0;
    }
    if (url === this.#offered) this.#offered = undefined;
    this.#socket = "ready";
    this.#accepted = url;
    this.#isUsable = true;
    this.#groups = groups;
    this.#isIgnored = isIgnored;
    this.#refusals = 0;
    if (this.#followsOutage) this.#putOff();
    this.#followsOutage = false;
    this.#swapped?.resolve(true);
    this.#schedule();
  }

  /** Leaves at least half of the token's remaining life for its renewal. */
  #putOff(): void {
    const remainingMs = this.#accepted!.lifeMs - this.#age();
    const delay = Math.min(OUTAGE_SPREAD_MS, remainingMs / 2) * Math.random();
    this.#retryAt = Math.max(this.#retryAt, performance.now() + delay);
  }

  #onNamedRefused(reason: string): void {
    const url = this.#named;
    if (!url) return;
    if (url.token === this.#accepted?.token) this.#isUsable = false;
    if (url !== this.#offered) return;
    this.#offered = undefined;
    // One refusal is normal: a revocation can overtake a new token.
    this.#refusals++;
    if (this.#refusals > 1) this.#owner.onRefused(reason);
  }

  /** Begins an attempt if it is time for one, and otherwise sets the timer. */
  #schedule(): void {
    clearTimeout(this.#timer);
    if (this.#socket !== "ready" || this.#isAttempting) return;
    if (this.rights === undefined) {
      this.#check?.resolve(true);
      this.#check = undefined;
      return;
    }
    const now = performance.now();
    const untilWanted = this.#hasWoken ? 0 : this.#untilDue();
    const untilRenewal = Math.max(untilWanted, this.#retryAt - now);
    const untilCheck = this.#check ? this.#checkAt - now : Infinity;
    const delay = Math.min(untilRenewal, untilCheck, TIMER_MS_MAX);
    if (delay > 0) this.#timer = setTimeout(() => this.#schedule(), delay);
    else void this.#makeAttempt();
  }

  #untilDue(): number {
    return this.#accepted!.dueMs - this.#age();
  }

  /**
   * The milliseconds since the token was read. Only differences of each clock
   * count, so it does not matter if that is wrong.
   */
  #age(): number {
    const { monotonic, wall } = this.#accepted!.readAt;
    return Math.max(performance.now() - monotonic, Date.now() - wall);
  }

  async #makeAttempt(): Promise<void> {
    if (this.#check) this.#checkAt = performance.now() + CHECK_INTERVAL_MS;
    const outcome = this.#check ?? deferred<boolean>();
    this.#check = undefined;
    this.#hasWoken = false;
    this.#attempt = {
      nextId: this.#owner.nextRequestId(),
      succeeded: outcome.promise,
    };
    this.#isAttempting = true;
    const hasSucceeded = await this.#renew().catch((error) => {
      // The retries of a renewal that is due can be a minute apart.
      if (isDoubtful(error)) void this.check();
      this.#owner.onError(error);
      return false;
    });
    this.#isAttempting = false;

    // A token that was cached is due again at once.
    const isDue = this.#untilDue() <= 0;
    if (isDue || !hasSucceeded) {
      this.#retryAt = performance.now() + backoff(this.#failures++, RETRY_MS);
    }
    if (!isDue && !hasSucceeded) this.#check ??= deferred();
    outcome.resolve(hasSucceeded);
    this.#schedule();
  }

  async #renew(): Promise<boolean> {
    await this.#owner.askForUrl();
    if (this.#socket !== "ready") return false;
    if (!this.#offered) return true;
    this.#swapped = deferred();
    this.#owner.swap();
    return this.#swapped.promise;
  }
}
