/**
 * Tells a dead socket from a slow one.
 *
 * A large message can make a good socket look dead. A browser reveals no part
 * of an incoming message, and an upload leaves the socket's buffer long before
 * it arrives. Pings and pongs wait behind both. So after each drop for silence,
 * the next socket may be silent for twice as long, until it has caught up.
 */
import type { Downstream } from "../wire/frames.js";
import type { Socket } from "../wire/socket.js";

// Time is counted in timer ticks, so that a blocked event loop or a suspended
// machine does not make a good socket look dead.
export const TICKS_PER_TIMEOUT = 5;
/** The least silence, apart from the wait for a pong, that ends a socket. */
const SUSPECT_TICKS = TICKS_PER_TIMEOUT - 1;
/**
 * A socket without a frame for this long gets a ping, even if no response is
 * due.
 */
const IDLE_TICKS = 3 * TICKS_PER_TIMEOUT;
/**
 * A gateway that answers pings but not requests may be cut off from its
 * cluster.
 */
const ACK_TICKS = 6 * TICKS_PER_TIMEOUT;
/**
 * A drop makes an upload start again, which a job's lease may not outlast. So a
 * large request gets a slow link's time at once, up to half of a session's
 * default retention.
 */
const UPLOAD = { bytesPerTick: 10_000, ticksMax: 6 * TICKS_PER_TIMEOUT };
/** By default 43 minutes, in which a link of 20 kB/s carries 50 MB. */
const PATIENCE_TICKS_MAX = 512 * TICKS_PER_TIMEOUT;

export interface WatchedRequests {
  /**
   * Adds a tick to the age of the requests on this socket. Returns the oldest
   * age, and that of an ack which should be prompt.
   */
  ageRequests(): { any: number; prompt: number };
  /** True while a request that an earlier socket carried too has no answer. */
  isRepeating(): boolean;
  /** The size of the largest request that has no answer on this socket. */
  largestBytes(): number;
}

/** The silence that a socket is allowed, if more than usual. Sockets share it. */
export interface Patience {
  ticks: number;
}

/** Watches one socket. */
export class Watchdog {
  readonly #requests: WatchedRequests;
  readonly #patience: Patience;
  readonly #sendPing: () => void;
  #receivedBytes = 0;
  #bufferedBytes = 0;
  /** The ticks since a byte has moved, and since a frame, an ack and a ping. */
  readonly #since = { byte: 0, frame: 0, ack: 0, ping: Infinity };
  /** What has arrived since the last tick. */
  #hasFrame = false;
  #hasMessage = false;
  #unansweredPings = 0;
  /** The ticks for which a ping has been unanswered. */
  #waitTicks = 0;
  /** True if the latest ping asks whether the socket has caught up. */
  #isChecking = false;

  constructor(
    requests: WatchedRequests,
    patience: Patience,
    sendPing: () => void,
  ) {
    this.#requests = requests;
    this.#patience = patience;
    this.#sendPing = sendPing;
  }

  /** True if a ping has no answer yet, so something large may be under way. */
  get isWaiting(): boolean {
    return this.#unansweredPings > 0;
  }

  /**
   * Call it at the socket's first frame. If an earlier socket has left some
   * patience, this pings, because only pongs can end that patience.
   */
  start(): void {
    if (this.#patience.ticks > 0) this.#ping();
  }

  /** Gives the socket one timeout to answer, because the network has changed. */
  suspect(): void {
    this.#since.byte = Math.max(this.#since.byte, SUSPECT_TICKS);
    if (!this.isWaiting) this.#ping();
  }

  /** Called once the frame has been handled. */
  onFrame({ type }: Downstream): void {
    this.#hasFrame = true;
    this.#hasMessage ||= type === "message";
    if (type === "ack" || type === "streamAck") this.#since.ack = 0;
    if (type === "pong" && this.isWaiting) this.#unansweredPings--;
    this.#endPatienceIfCaughtUp();
  }

  /** Returns the reason to drop the socket, if there is one. */
  tick({ receivedBytes, bufferedBytes }: Socket): string | undefined {
    // A write proves nothing, since the operating system accepts it even for a
    // dead connection. A shrinking buffer does.
    const isUploading = bufferedBytes < this.#bufferedBytes;
    const hasMoved = isUploading || receivedBytes > this.#receivedBytes;
    // Acks queue behind messages and uploads, as pongs do. So they are late
    // only while pings are answered, and no messages arrive.
    const isQueued = isUploading || this.#hasMessage || this.isWaiting;
    const age = isQueued ? { any: 0, prompt: 0 } : this.#requests.ageRequests();

    const since = this.#since;
    since.byte = hasMoved || this.#hasFrame ? 0 : since.byte + 1;
    since.frame = this.#hasFrame ? 0 : since.frame + 1;
    since.ack++;
    since.ping++;
    this.#waitTicks++;
    this.#receivedBytes = receivedBytes;
    this.#bufferedBytes = bufferedBytes;
    this.#hasFrame = false;
    this.#hasMessage = false;

    if (this.#isSilentTooLong()) {
      this.#patience.ticks = Math.min(2 * since.byte, PATIENCE_TICKS_MAX);
      return "the gateway did not answer a ping";
    }
    // A gateway that limits the rate is slow, but not stuck.
    if (age.prompt > ACK_TICKS && since.ack > ACK_TICKS) {
      return "the gateway did not acknowledge a request";
    }
    const isLate =
      age.prompt >= TICKS_PER_TIMEOUT ||
      (age.any >= TICKS_PER_TIMEOUT && since.frame >= SUSPECT_TICKS);
    // During a download, the gateway's own pings are stuck too. It hears that
    // the client is alive only because the client keeps pinging.
    const needsPing = isLate || this.isWaiting || since.frame >= IDLE_TICKS;
    if (needsPing && since.ping >= TICKS_PER_TIMEOUT) this.#ping();
    return undefined;
  }

  #ping(): void {
    if (!this.isWaiting) this.#waitTicks = 0;
    this.#unansweredPings++;
    this.#since.ping = 0;
    this.#isChecking = false;
    this.#sendPing();
  }

  #endPatienceIfCaughtUp(): void {
    if (this.#patience.ticks === 0 || this.isWaiting) return;
    if (this.#requests.isRepeating()) return;
    if (this.#isChecking) {
      this.#patience.ticks = 0;
      return;
    }
    // A pong passes the messages that the gateway has not begun to write. So it
    // takes a second one, in time, to show that nothing large is left.
    this.#ping();
    this.#isChecking = true;
  }

  #isSilentTooLong(): boolean {
    if (!this.isWaiting || this.#waitTicks < TICKS_PER_TIMEOUT) return false;
    const usual = SUSPECT_TICKS + TICKS_PER_TIMEOUT;
    const uploadTicks = this.#requests.largestBytes() / UPLOAD.bytesPerTick;
    const upload = Math.min(uploadTicks, UPLOAD.ticksMax);
    return this.#since.byte >= Math.max(usual, upload, this.#patience.ticks);
  }
}
