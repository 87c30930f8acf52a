/**
 * Keeps the session's access token current. A renewal is a resume that names a
 * new token, so this decides which token a resume names, and whether a working
 * socket is swapped for that. `RenewalSchedule` says when to ask for one.
 */
import { type Deferred, deferred } from "../base/async.js";
import { msSince } from "../base/clock.js";
import { HandshakeError } from "../base/errors.js";
import type { RenewedFrame } from "../wire/frames.js";
import { CLOSE_SESSION_ENDED, CLOSE_TOKEN_REFUSED } from "../wire/socket.js";
import type { ClientUrl } from "./client_url.js";
import type { SocketEnd } from "./connection.js";
import { RenewalSchedule } from "./renewal_schedule.js";
import { isDoubtful, isLoggedOut } from "./token_route.js";

export interface RenewalOwner {
  /** Calls `getUrl`, and passes its result to `offer`. */
  askForUrl(): Promise<unknown>;
  /** Resumes the session on a second socket. */
  swap(): void;
  /** Closes the socket, and keeps the session. */
  closeSocket(reason: string): void;
  /** The id that the next request will get. */
  nextRequestId(): number;
  /** The session has the token of `url`. */
  onRenewed(url: ClientUrl, frame: RenewedFrame): void;
  /** The gateway keeps refusing the tokens that `getUrl` returns. */
  onRefused(reason: string): void;
  onError(error: Error): void;
}

export class Renewal {
  readonly #owner: RenewalOwner;
  readonly #schedule: RenewalSchedule;
  /** True while the session has a socket. */
  #isReady = false;
  /** The URL whose token the session has. A restored session's is unknown. */
  #accepted: ClientUrl | undefined;
  /** False once that token is revoked, or has expired. */
  #isUsable = false;
  /** A newer URL, whose token the gateway has yet to accept or refuse. */
  #offered: ClientUrl | undefined;
  /** The URL whose token the latest resume has named. */
  #named: ClientUrl | undefined;
  /** The groups of the latest `renewed`, with the joins and leaves since then. */
  #groups: Set<string> | undefined;
  /** True if the latest resume has followed a failed one. */
  #followsOutage = false;
  /** The offers that the gateway has refused in a row. */
  #refusals = 0;
  #swapped: Deferred<boolean> | undefined;
  /** The calls of `refresh` that are running. */
  #refreshes = 0;
  /** The last failure of `getUrl`, which may throw one error again, or of a swap. */
  #failure: { error: unknown } | undefined;

  constructor(owner: RenewalOwner) {
    this.#owner = owner;
    this.#schedule = new RenewalSchedule({
      isReady: () => this.#isReady,
      canRenew: () => this.rights !== undefined,
      nextRequestId: () => owner.nextRequestId(),
      attempt: () => this.#attempt(),
    });
  }

  /** See `ClientUrl.rights`. Absent while the session's token is unknown, or if it has none. */
  get rights(): string | undefined {
    return this.#accepted?.rights;
  }

  /** True if a resume must wait for `getUrl`. */
  get needsUrl(): boolean {
    return !this.#offered && !this.#isUsable;
  }

  start(): void {
    this.#schedule.start();
  }

  stop(): void {
    this.#isReady = false;
    this.#schedule.stop();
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
   * With `isPrompt`, it need not keep its distance from the last check.
   */
  check(id = Infinity, isPrompt = false): Promise<boolean> {
    return this.#schedule.check(id, isPrompt);
  }

  /**
   * Asks `getUrl`, and renews even if the rights are the same. Rejects if that
   * fails, but starts again if only the session's socket has ended.
   */
  async refresh(): Promise<void> {
    const oldToken = this.#accepted?.token;
    const oldFailure = this.#failure;
    this.#refreshes++;
    let isChecked = false;
    while (!isChecked && this.#failure === oldFailure) {
      isChecked = await this.check(Infinity, true);
    }
    this.#refreshes--;
    if (!isChecked) throw this.#failure!.error;
    if (this.#accepted?.token === oldToken) {
      throw new TypeError("getUrl must return a new token, not a fixed URL");
    }
  }

  /** Whether the session is in a group. Only a resume tells that. */
  isMember(group: string): boolean | undefined {
    return this.#groups?.has(group);
  }

  /** A join or a leave has taken effect on this socket. */
  setMember(group: string, isMember: boolean): void {
    if (isMember) this.#groups?.add(group);
    else this.#groups?.delete(group);
  }

  /** `url` has opened a new session. */
  onSession(url: ClientUrl): void {
    this.#offered = undefined;
    this.#accept(url, undefined);
  }

  /** The latest resume has succeeded. */
  onRenewed(frame: RenewedFrame): void {
    const url = this.#named;
    if (!url) return;
    this.#accept(url, frame.groups ?? []);
    this.#owner.onRenewed(url, frame);
  }

  /** The session's socket, or an attempt to open one, has ended. */
  onEnd(end: SocketEnd): void {
    const wasReady = this.#isReady;
    this.#isReady = false;
    if (!end.hasSuccessor) this.#swapped?.resolve(false);
    if (end.code !== CLOSE_TOKEN_REFUSED) return;
    if (wasReady) this.#isUsable = false;
    else this.#onNamedRefused(end.reason);
  }

  /** The second socket has ended, and the first still has the session. */
  onSwapFailed({ code, reason }: SocketEnd): void {
    this.#swapped?.resolve(false);
    if (code === CLOSE_TOKEN_REFUSED) {
      this.#failure = { error: new HandshakeError(401, reason) };
      return this.#onNamedRefused(reason);
    }
    const cause = reason || `close code ${code}`;
    const error = new Error(`a renewal has failed: ${cause}`);
    this.#failure = { error };
    if (code !== CLOSE_SESSION_ENDED) this.#owner.onError(error);
  }

  /** From now on, a refusal is about the URL of a new session. */
  onSessionLost(): void {
    this.#named = undefined;
  }

  /** Whether `url` should replace a token that is still usable. */
  #wants(url: ClientUrl): boolean {
    if (this.#schedule.wantsToken || this.#refreshes > 0) return true;
    // A resume that asks for the address is not looking for other rights.
    return this.#schedule.isAttempting && url.rights !== this.rights;
  }

  #accept(url: ClientUrl, groups?: string[]): void {
    if (url === this.#offered) this.#offered = undefined;
    this.#isReady = true;
    this.#accepted = url;
    this.#isUsable = true;
    this.#groups = groups && new Set(groups);
    this.#refusals = 0;
    this.#swapped?.resolve(true);
    this.#schedule.onReady(url, this.#followsOutage);
    this.#followsOutage = false;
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

  async #attempt(): Promise<boolean> {
    try {
      return await this.#renew();
    } catch (error) {
      // The retries of a renewal that is due can be a minute apart.
      if (isDoubtful(error)) void this.check();
      if (isLoggedOut(error)) this.#giveUpExpiredToken();
      this.#failure = { error };
      this.#owner.onError(error as Error);
      return false;
    }
  }

  /**
   * By default, the gateway lets a session outlast its token. A user whose login
   * has ended would read on, so the next resume waits for `getUrl`.
   */
  #giveUpExpiredToken(): void {
    const { readAt, lifeMs } = this.#accepted!;
    if (msSince(readAt) < lifeMs) return;
    this.#isUsable = false;
    this.#owner.closeSocket("the token has expired, and getUrl gets only 401");
  }

  async #renew(): Promise<boolean> {
    await this.#owner.askForUrl();
    if (!this.#isReady) return false;
    if (!this.#offered) return true;
    this.#swapped = deferred();
    this.#owner.swap();
    return this.#swapped.promise;
  }
}
