/**
 * A client for `protobuf.reliable.webpubsub.azure.v1` whose session survives dropped sockets and page reloads.
 *
 * A request is saved in the tab's storage before it is sent, and is resent with the same ack id after each drop until it is
 * acknowledged. A message is delivered once and in order; then its sequence id is saved, and only then acknowledged. After a
 * drop, the client tries to resume until the gateway accepts, or refuses with close code 1008. Only that code ends the
 * session.
 */
import {
  decode,
  decodeRequest,
  encodePing,
  encodeRequest,
  encodeSequenceAck,
  type Downstream,
  type Payload,
  type Request,
  SUBPROTOCOL,
} from "./codec.js";
import { RefusedError, SessionLostError, StoppedError } from "./errors.js";
import { StoredSession } from "./stored_session.js";
import { TabOwnership } from "./tab_ownership.js";
import type { TraceEvent, TraceListener } from "./trace.js";

/** A sequence ack is sent after this many messages ... */
const SEQUENCE_ACK_MESSAGES = 64;
/** ... or this long after the first of them. */
const SEQUENCE_ACK_DELAY_MS = 500;

/** The client sends a ping after receiving nothing for this long ... */
const PING_AFTER_MS = 10_000;
/** ... and drops the socket if it receives nothing for this much longer. */
const PONG_WITHIN_MS = 10_000;

/** The delays before successive connection attempts. The last one repeats. */
const RECONNECT_DELAYS_MS = [0, 100, 250, 500, 1_000];

/** The delay before resending requests that failed with `InternalServerError`. */
const RESEND_DELAY_MS = 1_000;

/** The close code with which the gateway ends a session. */
const CLOSE_POLICY_VIOLATION = 1008;
/** The close code with which a client ends its session. */
const CLOSE_NORMAL = 1000;
/** The close code for a socket whose session continues. Without a code, the gateway would soon end the session. */
const CLOSE_TO_RESUME = 4000;
/** The close code reported when there was no close frame. */
const CLOSE_ABNORMAL = 1006;

export interface GroupMessage {
  group: string;
  payload: Payload;
  sequenceId: number;
}

/** The result of a successful request. */
export interface AckResult {
  ackId: number;
  /** True if the gateway had already executed the request, which means that an earlier ack was lost. */
  isDuplicate: boolean;
}

/** The state that a client found when it started. */
export interface StartResult {
  /** True if the session from before the page reload was resumed. */
  isResumed: boolean;
  /** The requests from before the reload that are being resent. */
  pending: { ackId: number; request: Request; settled: Promise<AckResult> }[];
}

export interface ClientOptions {
  /** Identifies the session within the tab. It must be unique among a page's clients. */
  name: string;
  /** Returns a client URL with a fresh access token, for a new session. */
  getUrl(): Promise<string>;
  /** Called once for each message. The resulting application state is stored atomically with the message's sequence id. */
  onMessage(message: GroupMessage): void;
  /** Returns the application state to store with the session. Called after each message and each request. */
  saveState?(): string;
  /** Receives the stored application state, before any other callback. */
  restoreState?(application: string): void;
  /** Called when a new session has replaced one that could not be resumed. */
  onSessionLost?(): void;
  trace?: TraceListener;
  storage?: Storage;
  locks?: LockManager | undefined;
  openSocket?(url: string, subprotocol: string): WebSocket;
}

interface PendingAck {
  promise: Promise<AckResult>;
  resolve(settled: AckResult): void;
  reject(error: Error): void;
}

export class ProtobufClient {
  readonly #options: ClientOptions;
  readonly #storage: Storage;
  readonly #ownership: TabOwnership;
  readonly #pendingAcks = new Map<number, PendingAck>();
  /** The ack ids that were written to a socket, or may have been before a reload. */
  readonly #sent = new Set<number>();
  #session: StoredSession | undefined;
  /** The open socket that is attached to the session. */
  #socket: WebSocket | undefined;
  /** The lost session, until a new one replaces it. */
  #lostSession: StoredSession | undefined;
  /** Abandons the current socket at once, even if it is still connecting. */
  #drop: (() => void) | undefined;
  #isStopped = false;
  /** Ends the delay before the next connection attempt. */
  #skipDelay: (() => void) | undefined;
  #lastReceivedAt = 0;
  #pingedAt: number | undefined;
  #sequenceAckTimer: ReturnType<typeof setTimeout> | undefined;
  #unacknowledged = 0;
  /** The ack ids of requests that failed with `InternalServerError` and are waiting to be resent. */
  readonly #awaitingResend = new Set<number>();
  #resendTimer: ReturnType<typeof setTimeout> | undefined;
  #started = deferred<void>();

  constructor(options: ClientOptions) {
    this.#options = options;
    this.#storage = options.storage ?? sessionStorage;
    this.#ownership = new TabOwnership("locks" in options ? options.locks : navigator.locks);
  }

  get connectionId(): string | undefined {
    return this.#session?.connectionId;
  }

  /** The number of requests waiting for an ack. */
  get pendingRequests(): number {
    return this.#session?.requests.size ?? 0;
  }

  /** Resumes the tab's session or opens a new one, and keeps it connected until {@link stop}. */
  async start(): Promise<StartResult> {
    const stored = StoredSession.load(this.#storage, this.#options.name);
    if (stored !== undefined && (await this.#ownership.claim(stored.connectionId))) {
      this.#session = stored;
      this.#options.restoreState?.(stored.application);
    } else {
      // Either nothing is stored, or this tab is a duplicate and another one owns the session and its requests.
      StoredSession.remove(this.#storage, this.#options.name);
    }
    const pending: StartResult["pending"] = [];
    for (const [ackId, frame] of this.#session?.requests ?? []) {
      const decoded = decodeRequest(frame);
      if (decoded === undefined) continue;
      this.#sent.add(ackId);
      pending.push({ ackId, request: decoded.request, settled: this.#expectAck(ackId).promise });
    }
    addEventListener("online", this.#onNetworkChange);
    addEventListener("offline", this.#onNetworkChange);
    const monitor = setInterval(() => this.#checkAlive(), 1_000);
    void this.#run().finally(() => {
      clearInterval(monitor);
      removeEventListener("online", this.#onNetworkChange);
      removeEventListener("offline", this.#onNetworkChange);
    });
    const resumed = this.#session;
    await this.#started.promise;
    return { isResumed: resumed !== undefined && resumed === this.#session, pending };
  }

  join(group: string): Promise<AckResult> {
    return this.#request({ kind: "join", group });
  }

  leave(group: string): Promise<AckResult> {
    return this.#request({ kind: "leave", group });
  }

  /** Publishes to a group. Resolves when it is acknowledged, even if that takes several reconnects. */
  send(group: string, payload: Payload, { noEcho = false } = {}): Promise<AckResult> {
    return this.#request({ kind: "send", group, payload, noEcho });
  }

  /** Ends the session. */
  stop(): void {
    this.#isStopped = true;
    if (this.#socket === undefined) this.#drop?.();
    else this.#socket.close(CLOSE_NORMAL);
    this.#skipDelay?.();
    this.#rejectPending(() => new StoppedError());
    this.#started.reject(new StoppedError());
    StoredSession.remove(this.#storage, this.#options.name);
    this.#ownership.release();
  }

  async #request(request: Request): Promise<AckResult> {
    if (this.#isStopped || this.#session === undefined) throw new StoppedError();
    const session = this.#session;
    const ackId = session.addRequest((id) => encodeRequest(id, request), this.#application);
    const { promise } = this.#expectAck(ackId);
    this.#sendRequest(ackId);
    return promise;
  }

  get #application(): string {
    return this.#options.saveState?.() ?? "";
  }

  #expectAck(ackId: number): PendingAck {
    const pendingAck = deferred<AckResult>();
    this.#pendingAcks.set(ackId, pendingAck);
    return pendingAck;
  }

  /** Opens sockets until the client is stopped. */
  async #run(): Promise<void> {
    let attempts = 0;
    while (!this.#isStopped) {
      await this.#delay(RECONNECT_DELAYS_MS[Math.min(attempts, RECONNECT_DELAYS_MS.length - 1)] ?? 0);
      if (this.#isStopped) return;
      attempts++;
      const isResuming = this.#session !== undefined;
      const url = this.#session?.resumeUrl ?? (await this.#options.getUrl().catch(() => undefined));
      if (url === undefined || this.#isStopped) continue;
      const code = await this.#runSocket(url, isResuming, () => (attempts = 0));
      if (code === CLOSE_POLICY_VIOLATION && this.#session !== undefined) this.#onSessionLost();
    }
  }

  /** Runs one socket until it closes, and returns the close code. Calls `onFrame` for each frame received. */
  #runSocket(url: string, isResuming: boolean, onFrame: () => void): Promise<number> {
    const open = this.#options.openSocket ?? ((address, subprotocol) => new WebSocket(address, subprotocol));
    let socket: WebSocket;
    try {
      socket = open(url, SUBPROTOCOL);
    } catch (error) {
      // The browser rejected the URL. The next attempt may get a different one.
      reportError(error);
      return Promise.resolve(CLOSE_ABNORMAL);
    }
    socket.binaryType = "arraybuffer";
    this.#lastReceivedAt = Date.now();
    this.#pingedAt = undefined;
    let isResumeConfirmed = false;
    return new Promise((resolve) => {
      const end = (code: number) => {
        socket.onopen = socket.onmessage = socket.onclose = null;
        if (this.#socket === socket) this.#socket = undefined;
        this.#drop = undefined;
        this.#trace({ kind: "closed", code });
        resolve(code);
      };
      // Don't wait for the close event, which can take a long time without a network.
      this.#drop = () => {
        end(CLOSE_ABNORMAL);
        socket.close(CLOSE_TO_RESUME);
      };
      socket.onclose = ({ code }) => end(code);
      socket.onopen = () => {
        this.#trace({ kind: "opened", resuming: isResuming });
        if (!isResuming) return;
        this.#attach(socket);
        // A resumed session gets no `connected` message, so the pong confirms the resume.
        this.#ping();
      };
      socket.onmessage = ({ data }: MessageEvent<ArrayBuffer | string>) => {
        onFrame();
        this.#lastReceivedAt = Date.now();
        this.#pingedAt = undefined;
        const frame = tryDecode(data);
        if (frame === undefined) return this.#drop?.();
        if (isResuming && !isResumeConfirmed && frame.kind !== "connected") {
          isResumeConfirmed = true;
          this.#trace({ kind: "resumed" });
          this.#started.resolve();
        }
        this.#onFrame(socket, url, frame);
      };
    });
  }

  /** Attaches a socket to the session, and resends all unacknowledged requests. */
  #attach(socket: WebSocket): void {
    this.#socket = socket;
    this.#cancelResend();
    for (const ackId of this.#session?.requests.keys() ?? []) this.#sendRequest(ackId);
  }

  #sendRequest(ackId: number): void {
    const frame = this.#session?.requests.get(ackId);
    if (this.#socket?.readyState !== WebSocket.OPEN || frame === undefined) return;
    const isRetry = this.#sent.has(ackId);
    this.#sent.add(ackId);
    this.#socket.send(frame);
    const request = decodeRequest(frame)?.request;
    if (request?.kind === "send") {
      this.#trace({ kind: "publish", ackId, isRetry, group: request.group, content: contentOf(request.payload) });
    }
  }

  #onFrame(socket: WebSocket, url: string, frame: Downstream): void {
    switch (frame.kind) {
      case "connected":
        this.#onConnected(socket, url, frame.connectionId, frame.reconnectionToken);
        break;
      case "ack":
        this.#onAck(frame);
        break;
      case "message":
        this.#deliver(frame);
        break;
      case "disconnected":
      case "other":
        break;
    }
  }

  #onConnected(socket: WebSocket, url: string, connectionId: string, reconnectionToken: string): void {
    if (this.#session?.connectionId === connectionId) return this.#session.refresh(reconnectionToken);
    if (this.#session !== undefined) this.#onSessionLost();
    const { origin, pathname } = new URL(url);
    const application = this.#application;
    const opened = { connectionId, reconnectionToken, endpoint: `${origin}${pathname}`, application };
    void this.#ownership.claim(connectionId);
    const lost = this.#lostSession;
    this.#lostSession = undefined;
    this.#session = StoredSession.create(this.#storage, this.#options.name, opened);
    this.#trace({ kind: "connected", connectionId });
    for (const group of lost?.groups ?? []) this.join(group).catch(reportError);
    this.#attach(socket);
    this.#started.resolve();
    if (lost !== undefined) this.#options.onSessionLost?.();
  }

  #onSessionLost(): void {
    this.#lostSession = this.#session;
    this.#session = undefined;
    this.#rejectPending(() => new SessionLostError());
    StoredSession.remove(this.#storage, this.#options.name);
    this.#ownership.release();
  }

  #rejectPending(reason: () => Error): void {
    for (const { reject } of this.#pendingAcks.values()) reject(reason());
    this.#pendingAcks.clear();
    this.#sent.clear();
    clearTimeout(this.#sequenceAckTimer);
    this.#sequenceAckTimer = undefined;
    this.#unacknowledged = 0;
    this.#cancelResend();
  }

  #onAck({ ackId, success, error }: Downstream & { kind: "ack" }): void {
    const isDuplicate = error?.name === "Duplicate";
    const outcome = success ? "success" : isDuplicate ? "duplicate" : "refused";
    this.#trace({ kind: "ack", ackId, outcome });
    if (outcome === "refused" && error?.name === "InternalServerError") {
      this.#awaitingResend.add(ackId);
      this.#resendTimer ??= setTimeout(() => this.#resendFailed(), RESEND_DELAY_MS);
      return;
    }
    if (outcome !== "refused") this.#rememberGroup(ackId);
    this.#session?.removeRequest(ackId);
    this.#sent.delete(ackId);
    const pendingAck = this.#pendingAcks.get(ackId);
    this.#pendingAcks.delete(ackId);
    if (outcome === "refused") pendingAck?.reject(new RefusedError(error?.name ?? "", error?.message ?? ""));
    else pendingAck?.resolve({ ackId, isDuplicate });
  }

  /** Resends the failed requests in order. Others are not resent, because each extra copy would get an ack of its own. */
  #resendFailed(): void {
    const refused = new Set(this.#awaitingResend);
    this.#cancelResend();
    for (const ackId of this.#session?.requests.keys() ?? []) if (refused.has(ackId)) this.#sendRequest(ackId);
  }

  #cancelResend(): void {
    clearTimeout(this.#resendTimer);
    this.#resendTimer = undefined;
    this.#awaitingResend.clear();
  }

  /** Records an acknowledged join or leave, so that a replacement session can rejoin the same groups. */
  #rememberGroup(ackId: number): void {
    const frame = this.#session?.requests.get(ackId);
    const request = frame && decodeRequest(frame)?.request;
    if (request === undefined || request.kind === "send") return;
    this.#session?.setGroup(request.group, request.kind === "join");
  }

  #deliver({ group, payload, sequenceId }: GroupMessage): void {
    const session = this.#session;
    if (session === undefined) return;
    const isRedelivery = sequenceId <= session.largestSequenceId;
    this.#trace({ kind: "message", sequenceId, isRedelivery, group, content: contentOf(payload) });
    if (!isRedelivery) {
      try {
        this.#options.onMessage({ group, payload, sequenceId });
      } catch (error) {
        reportError(error);
      }
      session.delivered(sequenceId, this.#application);
    }
    this.#unacknowledged++;
    if (this.#unacknowledged >= SEQUENCE_ACK_MESSAGES) this.#acknowledgeSequence();
    else this.#sequenceAckTimer ??= setTimeout(() => this.#acknowledgeSequence(), SEQUENCE_ACK_DELAY_MS);
  }

  #acknowledgeSequence(): void {
    clearTimeout(this.#sequenceAckTimer);
    this.#sequenceAckTimer = undefined;
    this.#unacknowledged = 0;
    // Acknowledge only what is stored, so that anything else is redelivered after a reload.
    const sequenceId = this.#session?.storedSequenceId ?? 0;
    if (this.#socket?.readyState !== WebSocket.OPEN || sequenceId === 0) return;
    this.#socket.send(encodeSequenceAck(sequenceId));
    this.#trace({ kind: "sequenceAck", sequenceId });
  }

  readonly #onNetworkChange = (): void => {
    this.#skipDelay?.();
    this.#ping();
  };

  #ping(): void {
    if (this.#socket?.readyState !== WebSocket.OPEN || this.#pingedAt !== undefined) return;
    this.#pingedAt = Date.now();
    this.#socket.send(encodePing());
  }

  #checkAlive(): void {
    const now = Date.now();
    if (this.#pingedAt !== undefined && now - this.#pingedAt > PONG_WITHIN_MS) this.#drop?.();
    else if (now - this.#lastReceivedAt > PING_AFTER_MS + PONG_WITHIN_MS && this.#socket === undefined) this.#drop?.();
    else if (now - this.#lastReceivedAt > PING_AFTER_MS) this.#ping();
  }

  #delay(milliseconds: number): Promise<void> {
    if (milliseconds === 0) return Promise.resolve();
    return new Promise((resolve) => {
      const timer = setTimeout(() => this.#skipDelay?.(), milliseconds);
      this.#skipDelay = () => {
        clearTimeout(timer);
        this.#skipDelay = undefined;
        resolve();
      };
    });
  }

  #trace(event: TraceEvent): void {
    this.#options.trace?.(event);
  }
}

function tryDecode(data: ArrayBuffer | string): Downstream | undefined {
  if (typeof data === "string") return undefined;
  try {
    return decode(new Uint8Array(data));
  } catch {
    return undefined;
  }
}

function contentOf(payload: Payload): unknown {
  switch (payload.kind) {
    case "text":
      return payload.text;
    case "json":
      return payload.json;
    case "binary":
    case "any":
      return payload.bytes;
  }
}

/** Creates a promise with its `resolve` and `reject` functions. An unhandled rejection is not reported. */
function deferred<T>() {
  let resolve!: (value: T) => void;
  let reject!: (error: Error) => void;
  const promise = new Promise<T>((onResolve, onReject) => {
    resolve = onResolve;
    reject = onReject;
  });
  promise.catch(() => {});
  return { promise, resolve, reject };
}
