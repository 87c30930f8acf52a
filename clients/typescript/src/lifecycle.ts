/** The life of a client's session, from the start to the stop. */
import { checkOptions } from "./base/arguments.js";
import { deferred, ignore, within } from "./base/async.js";
import {
  AccessDeniedError,
  ClosedError,
  HandshakeError,
  InsecureUrlError,
  SessionLostError,
} from "./base/errors.js";
import { type ClientUrl, isPage } from "./link/client_url.js";
import { isRefusal, type SocketEnd } from "./link/connection.js";
import type * as Api from "./options.js";
import { Parts, type PartsOwner } from "./parts.js";
import { restore, type RestoreOwner } from "./restore.js";
import type { Settings } from "./settings.js";
import { toRequestInfo } from "./translator.js";
import type {
  ConnectedFrame,
  Downstream,
  Tombstone,
  Upstream,
} from "./wire/frames.js";
import {
  CLOSE_NORMAL,
  CLOSE_SESSION_ENDED,
  CLOSE_TO_RESUME,
  CLOSE_TOKEN_REFUSED,
} from "./wire/socket.js";
import { checkGrace } from "./workers/lease.js";

/**
 * ```text
 * idle ──▶ starting ──▶ attached ◀──▶ detached
 *                          │             │
 *                          ▼             ▼
 *                       draining ◀──▶ stopping ◀── idle or starting
 *                          │             │
 *                          └─▶ stopped ◀─┘
 * ```
 *
 * - `starting`: the client reads its store, and waits for its first socket.
 * - `attached`: a socket has the session, and the store knows that session.
 * - `detached`: that socket has ended. The client resumes the session, or opens
 *   a new one.
 * - `draining`: the client is to stop, and still uses its socket, such as to
 *   give jobs back.
 * - `stopping`: the same without a socket. One may yet attach.
 * - `stopped`: the client has no more use for a socket. The socket and the store
 *   may still be closing.
 *
 * The grace time of running jobs comes before `draining` and `stopping`. The
 * public `status` is not this state, because it hides a short swap of sockets.
 */
type State =
  | "idle"
  | "starting"
  | "attached"
  | "detached"
  | "draining"
  | "stopping"
  | "stopped";

export class Lifecycle implements PartsOwner, RestoreOwner {
  readonly parts: Parts;
  #state: State = "idle";
  /** True once a socket has attached. The states of the stop don't tell that. */
  #hasAttached = false;
  /** Resolves when the store has been read. */
  #restored: Promise<unknown> | undefined;
  /**
   * Resolves when the first session has a socket, to whether it was resumed.
   */
  readonly #started = deferred<boolean>();
  /** Resolves when the socket and the store are closed. */
  #stopped: Promise<void> | undefined;
  /** Set if `getUrl` has stopped the client. */
  #denial: AccessDeniedError | undefined;
  #userId: string | undefined;
  /** Set until the application has been told of a new session. */
  #greeting: Api.JoinResult | undefined;
  /**
   * Counts the sockets that have ended, so that a late callback can tell
   * whether its socket is still the current one.
   */
  #socketCount = 0;

  constructor(settings: Settings) {
    this.parts = new Parts(settings, this);
  }

  get userId(): string | undefined {
    return this.#userId;
  }

  get denial(): AccessDeniedError | undefined {
    return this.#denial;
  }

  get #isAttached(): boolean {
    return this.#state === "attached" || this.#state === "draining";
  }

  get #isToldToStop(): boolean {
    return ["draining", "stopping", "stopped"].includes(this.#state);
  }

  checkRunning(): void {
    // Unlike `idle`, this includes a client that was stopped before its start.
    if (!this.#restored) {
      throw new ClosedError("the client has not been started");
    }
    this.checkNotStopped();
  }

  checkNotStopped(): void {
    if (this.#denial) throw this.#denial;
    if (this.#isToldToStop) throw new ClosedError("the client has stopped");
  }

  /** Resolves when the store has been read. Absent before `start`. */
  whenRestored(): Promise<unknown> | undefined {
    return this.#restored;
  }

  /** Resolves when the first session has a socket. Rejects if none will. */
  whenStarted(): Promise<unknown> {
    return this.#started.promise;
  }

  // The start

  async start(): Promise<Api.StartResult> {
    if (this.#state !== "idle") {
      throw new ClosedError("a client can be started only once");
    }
    this.#state = "starting";
    try {
      const restoring = restore(this.parts, this);
      this.#restored = restoring.catch(ignore);
      this.parts.reporter.setStatus("connecting");
      this.parts.renewal.start();
      if (isPage()) this.parts.allowUnread();
      // When a tab closes, Firefox does not run the first listener to its end.
      globalThis.addEventListener?.("pagehide", ignore, true);
      globalThis.addEventListener?.("pagehide", this.#onPageHide, true);
      const { state, pending, streams } = await restoring;
      if (!this.#isToldToStop) this.parts.connection.start();
      const resumed = await this.#started.promise;
      return {
        resumed,
        state,
        pending,
        streams: streams.filter(({ id }) => this.parts.streams.isOpen(id)),
      };
    } catch (error) {
      await this.stopAfterJobs(true, {}).catch(ignore);
      throw error;
    }
  }

  /** Rejects as `start` does if the URL is invalid. */
  async firstUrl(): Promise<ClientUrl | undefined> {
    const { urls } = this.parts;
    try {
      if (!this.#isToldToStop) await urls.prefetch(this.#started.promise);
    } catch (error) {
      // A client that is stopping gives out nothing, and still has to end the
      // session or keep it.
      if (!this.#isToldToStop) throw error;
    }
    return urls.latest;
  }

  // The stop

  stopAfterJobs(keep: boolean, options: Api.CloseOptions): Promise<void> {
    checkOptions(options, ["graceSeconds"]);
    const { graceSeconds } = options;
    if (graceSeconds !== undefined) checkGrace(graceSeconds);
    else if (isPage()) return this.#stop(keep);
    const finished = this.parts.subscriptions.finishJobs(keep, graceSeconds);
    if (!finished) return this.#stop(keep);
    return finished.then(() => {
      const running = this.parts.subscriptions.runningHandlers;
      if (!running) return this.#stop(keep);
      // The caller may be that handler, or may be about to exit.
      running.then(() => this.#stop(keep)).catch(ignore);
    });
  }

  #stop(isSuspend: boolean): Promise<void> {
    if (this.#stopped) return this.#stopped;
    const { settings, reporter, journal, session, refreshes } = this.parts;
    const { urls, requests, inbox, groups, streams } = this.parts;
    const { subscriptions } = this.parts;
    const error = this.#denial ?? new ClosedError("the client has stopped");
    const ready = deferred();
    const closed = journal.closeAfter(ready.promise);
    const stopped = deferred();
    this.#stopped = stopped.promise;
    this.#state = this.#isAttached ? "draining" : "stopping";
    this.#started.reject(error);
    urls.stop(error);
    refreshes.fail(error);
    globalThis.removeEventListener?.("pagehide", this.#onPageHide, true);
    const stop = async () => {
      // While the store is being read, its content is not known. Without jobs,
      // all happens at once, since a page may be unloading.
      if (!this.#hasAttached) await this.#restored;
      const { isStoreGiven } = settings;
      const keep = isSuspend || (isStoreGiven && requests.mustBeKept);
      const canAbandon = !keep && this.#isAttached && subscriptions.isWorking;
      if (canAbandon) {
        await within(
          settings.responseTimeoutMs,
          subscriptions.giveAllBack(error),
        );
      }
      const disconnected = this.#disconnect(keep);
      inbox.close(keep);
      subscriptions.close(error);
      requests.close(error, keep);
      streams.closeAll(error, keep);
      groups.close(keep, this.#denial);
      if (!keep) session.forget();
      ready.resolve();
      await disconnected;
      await closed;
    };
    stop().then(stopped.resolve, stopped.reject);
    reporter.setStatus("closed");
    return stopped.promise;
  }

  async #disconnect(keep: boolean): Promise<void> {
    const { connection, session, renewal, inbox, router } = this.parts;
    const hasSocket = this.#isAttached && !connection.isSwapping;
    const ended = keep || hasSocket ? undefined : session.end();
    renewal.stop();
    this.acknowledge(inbox.storedId);
    this.#state = "stopped";
    router.detach();
    await Promise.all([
      connection.stop(keep ? CLOSE_TO_RESUME : CLOSE_NORMAL),
      ended,
    ]);
  }

  /**
   * Nobody can resume a session whose store ends with the page, and it would
   * stay in its groups until it expires. The application's listeners may still
   * publish, so the client hangs up in a last listener of the page's last event.
   */
  readonly #onPageHide = (): void => {
    if (!this.parts.settings.store.isVolatile) return;
    const isShown = globalThis.document?.visibilityState === "visible";
    const lastEvent = isShown ? "visibilitychange" : "pagehide";
    this.parts.connection.cork();
    const hangUp = () => this.parts.connection.hangUp();
    globalThis.addEventListener(lastEvent, hangUp, { once: true });
  };

  // Sockets and sessions

  /** Sends a frame that is not worth repeating. */
  sendOnce(frame: Upstream): void {
    if (this.#isAttached) this.parts.connection.send(frame);
  }

  acknowledge(sequenceId: number): void {
    if (sequenceId > 0) this.sendOnce({ type: "sequenceAck", sequenceId });
  }

  onResumed(): void {
    this.#attach();
  }

  onFrame(frame: Downstream, bytes: number): void {
    const { events, inbox, router } = this.parts;
    const repeat = frame.type === "message" && inbox.isRedelivery(frame);
    const shown =
      "reconnectionToken" in frame
        ? { ...frame, reconnectionToken: "" }
        : frame;
    events.emit("frame", { direction: "received", frame: shown, repeat });
    if (this.#state === "stopped") return;
    if (frame.type === "system") this.#onSystemFrame(frame);
    router.onFrame(frame, bytes);
  }

  #onSystemFrame(frame: Extract<Downstream, { type: "system" }>): void {
    const { renewal, groups } = this.parts;
    if (frame.event === "connected") this.#onConnected(frame);
    if (frame.event === "renewed") renewal.onRenewed(frame);
    if (frame.event !== "added" && frame.event !== "removed") return;
    if (!groups.isNew(frame)) return;
    for (const group of frame.groups) {
      renewal.setMember(group, frame.event === "added");
    }
  }

  #onConnected(frame: ConnectedFrame): void {
    const { journal, session, renewal, urls, requests } = this.parts;
    const { tombstones, inbox, groups, streams, router } = this.parts;
    // A resumed session that publishes streams is greeted again.
    if (session.current) return;
    const { position, rewound, complete } = frame;
    const url = urls.onOpened();
    if (session.changesUser(frame, url)) {
      const error = new SessionLostError();
      groups.disown(error);
      requests.disown(error);
      streams.closeAll(error);
    }
    if (!session.canTakeOver) tombstones.giveUp();
    session.begin(frame, url, tombstones.coversAny);
    requests.onSession();
    inbox.onSession();
    // A watermark must name a session that the store knows.
    router.holdUntil(journal.flush());
    groups.onNewSession(frame);
    this.#greeting = { position, rewound, complete };
    renewal.onSession(url);
    this.#attach();
  }

  /**
   * Starts using a socket that has the session. A request may be sent only in a
   * session that a restart would resume.
   */
  #attach(): void {
    const { reporter, session, tombstones } = this.parts;
    const { inbox, groups, subscriptions } = this.parts;
    const { current, writing } = session;
    if (writing) {
      const socketCount = this.#socketCount;
      writing.then(() => {
        if (socketCount === this.#socketCount) this.#attach();
      }, ignore);
      return;
    }
    if (this.#state === "stopped" || !current) return;
    const { connectionId, userId } = current;
    this.#userId = userId;
    const event = {
      ...this.#greeting,
      connectionId,
      userId,
      resumed: !this.#greeting,
    };
    this.#greeting = undefined;
    this.#state = this.#isToldToStop ? "draining" : "attached";
    this.#hasAttached = true;
    this.#started.resolve(event.resumed);
    tombstones.onAttached();
    subscriptions.attach();
    reporter.onConnected(event);
    groups.onAttached();
    this.acknowledge(inbox.storedId);
    void this.#startSending();
  }

  async #startSending(): Promise<void> {
    const { session, requests, streams } = this.parts;
    const socketCount = this.#socketCount;
    const isCurrent = () =>
      socketCount === this.#socketCount && this.#state !== "stopped";
    if (session.current?.predecessors.length) {
      await session.forgetPredecessors(isCurrent);
      if (!isCurrent()) return;
    }
    requests.attach();
    streams.attach();
  }

  onSocketEnd(end: SocketEnd): void {
    const { reporter, renewal, urls, requests } = this.parts;
    const { tombstones, groups, subscriptions, router } = this.parts;
    this.#socketCount++;
    if (this.#state === "attached") this.#state = "detached";
    if (this.#state === "draining") this.#state = "stopping";
    router.detach();
    requests.detach();
    tombstones.onSocketEnd(end);
    subscriptions.detach(!end.isDropped);
    renewal.onEnd(end);
    reporter.onEnd(end);
    if (this.#isToldToStop) return;
    const { code, reason, status } = end;
    if (code === CLOSE_TOKEN_REFUSED) groups.onMessagesOvertaken();
    if (code === CLOSE_SESSION_ENDED && !tombstones.mustAsk(end)) {
      // A session that has left no tombstone may be newer than the gateway's storage.
      const { tombstone } = end;
      const cause = tombstones.firstReason ?? reason;
      this.#loseSession(cause, tombstone, tombstone !== undefined);
    }
    if (isRefusal(status) && urls.isRefusalFinal) {
      this.onRefused(new HandshakeError(status, reason));
    } else {
      reporter.warnOfFailure(end);
    }
  }

  /** The client has ended the session itself. */
  onSessionLost(reason: string): void {
    this.#loseSession(reason, undefined, true);
  }

  /** See `Membership.onSessionLost` for `isVerified`. */
  #loseSession(
    reason: string,
    tombstone: Tombstone | undefined,
    isVerified: boolean,
  ): void {
    const { events, session, renewal, requests } = this.parts;
    const { tombstones, inbox, groups, watchers, streams } = this.parts;
    const connectionId = session.current?.connectionId;
    if (connectionId === undefined) return;
    session.lose();
    renewal.onSessionLost();
    tombstones.onSessionLost(tombstone);
    const failed = requests.onSessionLost();
    const unknown = failed.map(({ frame }) => toRequestInfo(frame));
    const inputs = failed.flatMap(({ input }) => input ?? []);
    // An input that came again could have its effect twice.
    for (const { watermark } of inputs) inbox.onCommitted(watermark);
    const names = groups.names;
    groups.onSessionLost(isVerified);
    const dropped = inbox.onSessionLost();
    for (const { group } of inputs) groups.onMissed(group, "doubt");
    streams.closeAll(new SessionLostError());
    watchers.onSessionLost();
    // The store is written only after this function, so a crash can repeat the
    // event but can't suppress it.
    events.emit("sessionLost", {
      connectionId,
      reason,
      unknown,
      groups: names,
      dropped,
    });
  }

  // URLs and tokens that fail

  /** Tells the application of a failure that more attempts may not mend. */
  onRefused(error: Error): void {
    this.parts.refreshes.fail(error);
    if (this.#hasAttached || isPage()) this.parts.events.emit("error", error);
    else this.#started.reject(error);
  }

  onUrlError(error: Error): void {
    if (this.#isToldToStop) return;
    if (error instanceof InsecureUrlError && !this.#hasAttached) {
      this.#started.reject(error);
      return void this.#stop(true).catch(ignore);
    }
    if (error instanceof AccessDeniedError) {
      this.#denial = error;
      this.#stop(false).catch(ignore);
      // Otherwise `start` rejects with it.
      if (!this.#hasAttached) return;
    }
    this.parts.events.emit("error", error);
  }

  onInvalidUrl(error: unknown): void {
    this.#started.reject(error);
  }

  /** Ends the session, because somebody else has signed in. */
  onForeignUrl(): void {
    if (this.#isToldToStop) return;
    const reason = "getUrl has returned a URL for another hub or user";
    void this.parts.session.end();
    this.parts.connection.restart(reason);
    this.onSessionLost(reason);
  }
}
