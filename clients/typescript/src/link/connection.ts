/**
 * Keeps one working socket to the gateway: it dials, notices a dead socket, and
 * dials again. For a renewal, it opens a second socket that replaces the first.
 */
import { backoff, deferred, within } from "../base/async.js";
import { withParameters } from "../base/query.js";
import { Bases, isDelta } from "../wire/deltas.js";
import type {
  Codec,
  Downstream,
  Encoded,
  Tombstone,
  Upstream,
} from "../wire/frames.js";
import { jsonCodec } from "../wire/json.js";
import { protobufCodec } from "../wire/protobuf.js";
import {
  CLOSE_ABNORMAL,
  CLOSE_NORMAL,
  CLOSE_SESSION_ENDED,
  CLOSE_TO_RESUME,
  CLOSE_TOKEN_REFUSED,
  type Socket,
} from "../wire/socket.js";
import { Fallback } from "./fallback.js";
import { LongUrls } from "./long_urls.js";
import { Probe } from "./probe.js";
import { OPENERS, Race, type Transport } from "./race.js";
import { visit } from "./visit.js";
import {
  type Patience,
  TICKS_PER_TIMEOUT,
  Watchdog,
  type WatchedRequests,
} from "./watchdog.js";

export const CODECS = { json: jsonCodec, protobuf: protobufCodec };

export const URL_IS_LATE = "getUrl did not answer in time";
const NOT_ACCEPTED = "the gateway did not accept the connection in time";
const BAD_DELTA =
  "a delta was damaged, so the client asks for whole values from now on";
const UNREACHABLE = "the gateway can't be reached";
export const WOKEN = "the page has woken or is online again";

const VISIBILITY = "visibilitychange";
/**
 * Events of one type within this time dial once. The types count apart, because a
 * page can be shown a moment before its network is back.
 */
const WAKE_MS = 1_000;

/**
 * The time for a new session, which may wait for the application's server and
 * for a `connect` handler.
 */
const CONNECT_TICKS = 6 * TICKS_PER_TIMEOUT;
/**
 * The time for the handshake of the first attempt to resume. Later attempts get
 * longer, up to `CONNECT_TICKS`.
 */
const RESUME_TICKS = 2 * TICKS_PER_TIMEOUT;
/** A WebSocket without a frame for this long may be blocked. */
const SLOW_TICKS = 3;

/** Where to connect. */
export interface Target {
  url: Promise<string>;
  codec: Codec;
  isResume: boolean;
}

export interface SocketEnd {
  code: number;
  /** From the gateway's `disconnected` message, if there was one. */
  reason: string;
  status?: number;
  /** True if the second socket of a swap takes this one's place. */
  hasSuccessor?: boolean;
  /** True if the client has given the socket up, as after a silence. */
  isDropped?: boolean;
  /** From the gateway's `ended` message, if there was one. */
  tombstone?: Tombstone;
}

export interface ConnectionOwner extends WatchedRequests {
  /** `failures` counts the attempts since the last socket that worked. */
  target(failures: number): Target;
  /** Called before the `renewed` with which a resume succeeds. */
  onResumed(): void;
  onFrame(frame: Downstream, bytes: number): void;
  onSent(frame: Upstream, isRepeat: boolean): void;
  /** Called when a socket or an attempt to open one has ended. */
  onEnd(end: SocketEnd): void;
  /** Called when the second socket of a swap has ended before the first. */
  onSwapFailed(end: SocketEnd): void;
  /** An attempt has no URL or one that may be too long, or a delta is bad. */
  onError(error: Error): void;
  /** The gateway is up, but no allowed transport reaches it. */
  onStuck(error: Error): void;
}

/** One socket, from the decision to dial until its end. */
interface Attempt extends Pick<Target, "codec" | "isResume"> {
  socket?: Race;
  isOpen?: boolean;
  /** True for the second socket of a swap from HTTP back to WebSockets. */
  readonly isReturn: boolean;
  isConfirmed: boolean;
  /** The reason in the gateway's `disconnected` message. */
  farewell?: string;
  tombstone?: Tombstone;
  ticks: number;
  readonly bases: Bases;
  readonly watchdog: Watchdog;
}

export class Connection {
  readonly #owner: ConnectionOwner;
  readonly #timeoutMs: number;
  readonly #probe: Probe;
  readonly #fallback: Fallback;
  readonly #longUrls = new LongUrls();
  #attempt: Attempt | undefined;
  /** The second socket of a swap, until its first frame or the first's end. */
  #successor: Attempt | undefined;
  /**
   * A socket that a browser could not drop. Its close frame waits until the
   * session is on another socket.
   */
  #abandoned: Race | undefined;
  /**
   * The latest socket that has delivered a frame, even if it has ended. A page
   * that is left cancels its poll before `hangUp`, and can still send a close frame.
   */
  #latest: Socket | undefined;
  /** True while a swap waits for a pong. */
  #isSwapDue = false;
  readonly #patience: Patience = { ticks: 0 };
  #failures = 0;
  /** The event that last began an attempt, and its time by `performance.now`. */
  #lastWake = { type: "", at: -Infinity };
  #ticker: ReturnType<typeof setInterval> | undefined;
  #redialTimer: ReturnType<typeof setTimeout> | undefined;
  #isRunning = false;
  #takesDeltas = true;
  #onClosed: (() => void) | undefined;

  constructor(
    owner: ConnectionOwner,
    responseTimeoutMs: number,
    transport: Transport | "auto",
  ) {
    this.#owner = owner;
    this.#timeoutMs = responseTimeoutMs;
    this.#probe = new Probe(responseTimeoutMs);
    this.#fallback = new Fallback(transport, responseTimeoutMs, this.#probe, {
      onBlocked: () => this.#onBlocked(),
      onUnblocked: () => this.#onUnblocked(),
      onStuck: (error) => owner.onStuck(error),
    });
  }

  get transport(): Transport {
    return this.#fallback.current;
  }

  /** True if the gateway may have moved the session to the second socket. */
  get isSwapping(): boolean {
    return this.#successor !== undefined;
  }

  start(): void {
    this.#isRunning = true;
    this.#ticker = setInterval(
      () => this.#tick(),
      this.#timeoutMs / TICKS_PER_TIMEOUT,
    );
    globalThis.addEventListener?.("online", this.#onOnline);
    globalThis.document?.addEventListener?.(VISIBILITY, this.#onVisibility);
    this.#probe.start();
    void this.#dial();
  }

  /**
   * Closes the socket with `code`, and waits for the gateway's reply for at
   * most the response timeout.
   */
  async stop(code: number): Promise<void> {
    this.#isRunning = false;
    clearInterval(this.#ticker);
    clearTimeout(this.#redialTimer);
    globalThis.removeEventListener?.("online", this.#onOnline);
    globalThis.document?.removeEventListener?.(VISIBILITY, this.#onVisibility);
    this.#probe.stop();
    this.#fallback.stop();
    this.#closeAbandoned();
    this.#cancelSwap();
    const attempt = this.#attempt;
    if (attempt?.socket) {
      const closed = deferred();
      this.#onClosed = closed.resolve;
      // The gateway may have opened a session for a handshake that is under
      // way. Only an open socket can end it.
      if (attempt.isOpen || attempt.isResume) attempt.socket.close(code);
      await within(this.#timeoutMs, closed.promise);
      attempt.socket.terminate();
    }
    this.#attempt = undefined;
  }

  /** Lets the frames from now on travel with those of `hangUp`. */
  cork(): void {
    this.#latest?.cork?.();
  }

  /**
   * Ends the session without stopping. If the page comes back, the client finds
   * the session lost, and opens another.
   */
  hangUp(): void {
    this.#latest?.close(CLOSE_NORMAL);
    this.#attempt?.socket?.close(CLOSE_NORMAL);
    this.#successor?.socket?.close(CLOSE_NORMAL);
  }

  /**
   * Resumes the session on a second socket. The working one is used until the
   * gateway has accepted that. A swap would make a large message start again,
   * so it waits if one may be under way.
   */
  swap(): void {
    if (this.#attempt?.watchdog.isWaiting) this.#isSwapDue = true;
    else void this.#dial(true);
  }

  /** Drops the sockets, so that the next attempt has a new target. */
  restart(reason: string): void {
    this.#cancelSwap();
    if (this.#attempt) this.#drop(this.#attempt, reason);
  }

  /** Like `restart`, but a browser's close frame waits for no other socket. */
  closeSocket(reason: string): void {
    this.restart(reason);
    this.#closeAbandoned();
  }

  /**
   * Opens a socket of its own, and with `closeCode` closes it at once. Returns
   * the code with which it has ended, or nothing if it has failed or timed out.
   * It waits for `timeouts` times `responseTimeoutMs`.
   */
  async visit(
    url: string,
    codec: Codec,
    { closeCode, timeouts = 1 }: { closeCode?: number; timeouts?: number },
  ): Promise<number | undefined> {
    const open = OPENERS[this.#fallback.next];
    const options = { timeoutMs: timeouts * this.#timeoutMs, closeCode };
    const { code } = await visit(open, url, codec.subprotocol, options);
    return code;
  }

  /** Does nothing without an open socket. */
  send(frame: Upstream, isRepeat = false): void {
    if (this.#attempt) this.#sendOn(this.#attempt, frame, isRepeat);
  }

  #sendOn({ socket, codec }: Attempt, frame: Upstream, isRepeat = false): void {
    if (!socket) return;
    socket.winner?.send(codec.encode(frame));
    this.#owner.onSent(frame, isRepeat);
  }

  readonly #onOnline = (): void => this.#wake("online");

  readonly #onVisibility = (): void => {
    if (!globalThis.document.hidden) this.#wake(VISIBILITY);
  };

  /**
   * Whatever began before a sleep or on another network may hang. So an open
   * socket gets a ping, and `responseTimeoutMs` for the answer. An attempt that
   * is still connecting starts again.
   */
  #wake(type: string): void {
    const attempt = this.#attempt;
    if (attempt?.isConfirmed) return attempt.watchdog.suspect();
    const at = performance.now();
    const last = this.#lastWake;
    if (attempt && type === last.type && at - last.at < WAKE_MS) return;
    this.#lastWake = { type, at };
    this.restart(WOKEN);
    if (this.#isRunning && !this.#attempt) void this.#dial();
  }

  #onBlocked(): void {
    const attempt = this.#successor ?? this.#attempt;
    if (attempt?.socket?.enter("http")) attempt.ticks = 0;
  }

  /** If now is a bad time for a swap, a later check brings another chance. */
  #onUnblocked(): void {
    const attempt = this.#attempt;
    if (!attempt?.isConfirmed || attempt.watchdog.isWaiting) return;
    if (this.#isRunning && !this.#successor) void this.#dial(true, true);
  }

  async #dial(isSwap = false, isReturn = false): Promise<void> {
    clearTimeout(this.#redialTimer);
    // A renewal can't wait for a return, which names the old token.
    this.#cancelSwap();
    const failures = isSwap ? 0 : this.#failures;
    const { url, codec, isResume } = this.#owner.target(failures);
    const attempt: Attempt = {
      codec,
      isResume,
      isReturn,
      isConfirmed: false,
      ticks: 0,
      bases: new Bases(),
      watchdog: new Watchdog(this.#owner, this.#patience, () =>
        this.#sendOn(attempt, { type: "ping" }),
      ),
    };
    if (isSwap) this.#successor = attempt;
    else this.#attempt = attempt;
    const isCurrent = () =>
      this.#isRunning &&
      (attempt === this.#attempt || attempt === this.#successor);
    try {
      const address = withParameters(await url, {
        oncewire_delta: this.#takesDeltas ? 1 : undefined,
      });
      if (!isCurrent()) return;
      if (!isSwap && this.#probe.isNeeded) {
        const isAnswered = await this.#probe.ask(address);
        if (!isCurrent()) return;
        if (!isAnswered) return this.#drop(attempt, UNREACHABLE);
      }
      const socket = new Race(address, codec.subprotocol, isResume, {
        onOpen: () => {
          attempt.isOpen = true;
          this.#probe.onSocketOpened();
          this.#longUrls.onOpened();
          if (!this.#isRunning && !isResume) {
            attempt.socket?.close(CLOSE_NORMAL);
          }
        },
        onWon: (transport) => {
          if (!isCurrent()) return;
          this.#latest = socket.winner;
          this.#fallback.onWorked(address, transport);
        },
        onMessage: (encoded) =>
          isCurrent() && this.#onMessage(attempt, encoded),
        onClose: (code, reason, status) => {
          const hasFailed = isCurrent() && !attempt.isOpen;
          if (isCurrent()) this.#end(attempt, { code, reason, status });
          else if (this.#attempt === attempt) this.#onClosed?.();
          const error = hasFailed && this.#longUrls.onFailed(address);
          if (error) this.#owner.onError(error);
        },
      });
      socket.enter(isReturn ? "websocket" : this.#fallback.next);
      attempt.socket = socket;
    } catch (error) {
      if (isCurrent()) this.#owner.onError(error as Error);
      if (isCurrent()) {
        this.#end(attempt, {
          code: CLOSE_ABNORMAL,
          reason: "there is no URL to connect to",
        });
      }
    }
  }

  #onMessage(attempt: Attempt, encoded: Encoded): void {
    let frame: Downstream;
    let bytes = encoded.length;
    try {
      if (isDelta(encoded)) {
        const { body, sequenceId } = attempt.bases.restore(encoded);
        frame = { ...attempt.codec.decodeBody(body), sequenceId };
        bytes = body.length;
      } else {
        frame = attempt.codec.decode(encoded);
      }
    } catch {
      if (isDelta(encoded)) return this.#giveUpDeltas(attempt);
      return this.#drop(attempt, "the gateway sent a malformed frame");
    }
    if (frame.type === "system" && frame.event === "disconnected") {
      attempt.farewell = frame.message;
    } else if (frame.type === "system" && frame.event === "ended") {
      attempt.tombstone = frame;
    } else if (!attempt.isConfirmed) {
      if (attempt === this.#successor) {
        this.#drop(this.#attempt!, "a renewal has replaced the socket");
      }
      attempt.isConfirmed = true;
      this.#closeAbandoned();
      attempt.watchdog.start();
      if (attempt.isResume) this.#owner.onResumed();
    }
    if (this.#isRunning) this.#owner.onFrame(frame, bytes);
    if (!this.#isRunning || attempt !== this.#attempt) return;
    attempt.watchdog.onFrame(frame);
    if (this.#isSwapDue && frame.type === "pong") {
      this.#isSwapDue = false;
      void this.#dial(true);
    }
  }

  #giveUpDeltas(attempt: Attempt): void {
    this.#takesDeltas = false;
    this.#drop(attempt, BAD_DELTA);
    this.#owner.onError(new Error(BAD_DELTA));
  }

  #tick(): void {
    this.#fallback.tick();
    const successor = this.#successor;
    if (successor && ++successor.ticks > CONNECT_TICKS) {
      this.#drop(successor, NOT_ACCEPTED);
    } else if (successor && !successor.isReturn) {
      this.#offerHttp(successor);
    }
    const attempt = this.#attempt;
    if (!attempt) return;
    attempt.ticks++;
    if (attempt.isConfirmed) {
      const reason = attempt.watchdog.tick(attempt.socket!.winner!);
      if (reason) this.#drop(attempt, reason);
      return;
    }
    this.#offerHttp(attempt);
    const limit = attempt.isResume
      ? RESUME_TICKS + this.#failures * TICKS_PER_TIMEOUT
      : CONNECT_TICKS;
    if (attempt.ticks <= Math.min(limit, CONNECT_TICKS)) return;
    this.#drop(attempt, attempt.socket ? NOT_ACCEPTED : URL_IS_LATE);
    if (!attempt.socket) this.#owner.onError(new Error(URL_IS_LATE));
  }

  /** Lets HTTP race a WebSocket that has no frame yet, if they are blocked. */
  #offerHttp({ socket, ticks }: Attempt): void {
    if (!socket || ticks < SLOW_TICKS) return;
    if (this.#fallback.next === "http") socket.enter("http");
    else this.#fallback.onSlow(socket.url);
  }

  #drop(attempt: Attempt, reason: string): void {
    if (attempt.socket?.terminate() === false) {
      this.#closeAbandoned();
      this.#abandoned = attempt.socket;
    }
    this.#end(attempt, { code: CLOSE_ABNORMAL, reason, isDropped: true });
  }

  #closeAbandoned(): void {
    this.#abandoned?.close(CLOSE_TO_RESUME);
    this.#abandoned = undefined;
  }

  #cancelSwap(): void {
    const socket = this.#successor?.socket;
    this.#successor = undefined;
    if (socket?.terminate() === false) socket.close(CLOSE_TO_RESUME);
  }

  #end(attempt: Attempt, end: SocketEnd): void {
    end.reason = attempt.farewell || end.reason;
    end.tombstone = attempt.tombstone;
    if (attempt.socket && !attempt.isOpen) this.#probe.onSocketFailed();
    if (isUnexplained(attempt, end)) {
      this.#fallback.onFailed(attempt.socket!.url, end.reason);
    }
    if (end.code === CLOSE_SESSION_ENDED && attempt === this.#attempt) {
      this.#cancelSwap();
    }
    const successor = this.#successor;
    this.#successor = undefined;
    if (attempt === successor) {
      // A return that fails is no failed renewal, unless it concerns the token.
      if (attempt.isReturn && end.code !== CLOSE_TOKEN_REFUSED) return;
      return this.#owner.onSwapFailed(end);
    }
    this.#attempt = successor;
    this.#isSwapDue = false;
    if (successor) {
      this.#failures = 0;
      return this.#owner.onEnd({ ...end, hasSuccessor: true });
    }
    // A session that is ended as soon as it begins counts as a failure, so that
    // the attempts slow down.
    const hasWorked =
      attempt.isConfirmed && (attempt.isResume || attempt.ticks > 0);
    this.#failures = hasWorked ? 0 : this.#failures + 1;
    this.#redialTimer = setTimeout(
      () => void this.#dial(),
      backoff(this.#failures),
    );
    this.#owner.onEnd(end);
  }
}

/** Whether a socket has failed in a way that a blocked transport could cause. */
function isUnexplained(attempt: Attempt, end: SocketEnd): boolean {
  const { socket, isReturn } = attempt;
  if (!socket || socket.winner || isReturn) return false;
  if (end.isDropped) return end.reason === NOT_ACCEPTED;
  return end.status === undefined && end.code !== CLOSE_SESSION_ENDED;
}

/**
 * Whether the HTTP status of a handshake says that the same URL would fail
 * again.
 */
export function isRefusal(status: number | undefined): status is number {
  if (status === undefined || status === 408 || status === 429) return false;
  return status >= 400 && status < 500;
}
