/**
 * Sockets that carry the frames of RFC 6455 in HTTP requests. The format is in
 * docs/reference/http-transport.md.
 */
import { deferred, ignore, sleep, within } from "../base/async.js";
import { fromUtf8, isBrowser, toUtf8 } from "../base/host.js";
import { withoutTokens, withParameters } from "../base/query.js";
import { ByteQueue } from "./byte_queue.js";
import type { Encoded } from "./frames.js";
import { concat } from "./protobuf.js";
import { refusalOf, withDetail } from "./responses.js";
import { CLOSE_ABNORMAL, type Socket, type SocketListener } from "./socket.js";

const SEND_BYTES_MAX = 65_536;
/** All of a page's requests with `keepalive` together may have 64 KiB. */
const KEEPALIVE_BYTES_MAX = 32_768;
const WAIT_SECONDS = 25;
/** The time between two polls that may not wait. */
const PAUSE_MS = 500;
/** The time for which a send that finds its socket gone waits for a close frame. */
const CLOSE_FRAME_MS = 2_000;
const GONE = 410;
/**
 * A browser has six connections to a host for all tabs of a site, but each origin has
 * its own locks. These leave room for a second origin, and for sends.
 */
const LONG_POLLS = [1, 2];

const FINAL = 0x80;
const MASKED = 0x80;
const TEXT = 1;
const BINARY = 2;
const CLOSE = 8;
const PING = 9;
const PONG = 10;
const LENGTH_IN_2_BYTES = 126;
const LENGTH_IN_8_BYTES = 127;
const CLOSE_NO_CODE = 1005;
const LINE_BREAK = 10;

export class HttpSocket implements Socket {
  readonly #url: string;
  readonly #listener: SocketListener;
  readonly #abort = new AbortController();
  readonly #ended = deferred<Parameters<SocketListener["onClose"]>>();
  readonly #incoming = new ByteQueue();
  readonly #outgoing = new ByteQueue();
  /** Empty until the gateway has a socket for this one. */
  #key = "";
  receivedBytes = 0;
  #sentBytes = 0;
  /** Resolves when the next send may begin. */
  #turn: Promise<unknown> = Promise.resolve();
  #isCorked = false;
  #isClosing = false;
  #mayWait = !isBrowser();

  constructor(url: string, subprotocol: string, listener: SocketListener) {
    this.#url = url.replace(/^ws/, "http");
    this.#listener = listener;
    void this.#ended.promise.then((end) => {
      this.#abort.abort();
      listener.onClose(...end);
    });
    if (!this.#mayWait) this.#askForLock();
    this.#open(subprotocol).catch(this.#fail);
  }

  get bufferedBytes(): number {
    return this.#outgoing.length;
  }

  send(encoded: Encoded): void {
    if (typeof encoded === "string") this.#write(TEXT, toUtf8(encoded));
    else this.#write(BINARY, encoded);
  }

  cork(): void {
    this.#isCorked = true;
  }

  close(code: number): void {
    if (!this.#key) this.terminate();
    this.#write(CLOSE, Uint8Array.of(code >> 8, code));
    // A page that ends can't wait for the send that is under way.
    if (this.#isCorked) this.#sendAll().catch(this.#fail);
  }

  terminate(): boolean {
    this.#ended.resolve([CLOSE_ABNORMAL, ""]);
    return true;
  }

  readonly #fail = (error: Error): void => {
    // Node.js has the network's error in `cause`.
    const reason = withDetail(
      "a request has failed",
      `${error.cause ?? error}`,
    );
    this.#ended.resolve([CLOSE_ABNORMAL, reason]);
  };

  #askForLock(): void {
    const host = this.#url.split("/")[2];
    const { signal } = this.#abort;
    const hold = () => {
      if (this.#mayWait) return undefined;
      this.#mayWait = true;
      return this.#ended.promise;
    };
    for (const number of LONG_POLLS) {
      const name = `oncewire:${host}:${number}`;
      navigator.locks?.request(name, { signal }, hold).catch(ignore);
    }
  }

  async #open(subprotocol: string): Promise<void> {
    const address = withParameters(this.#url, {
      oncewire_http: "open",
      oncewire_subprotocol: subprotocol,
    });
    const response = await this.#post(address);
    if (!isSuccess(response)) {
      const { reason, status } = refusalOf(
        response.status,
        (name) => response.headers.get(name),
        await response.text(),
      );
      return this.#ended.resolve([CLOSE_ABNORMAL, reason, status]);
    }
    const body = new Uint8Array(await response.arrayBuffer());
    const keyEnd = body.indexOf(LINE_BREAK);
    this.#key = fromUtf8(body.subarray(0, keyEnd));
    this.#incoming.push(body.subarray(keyEnd + 1));
    this.#listener.onOpen();
    await this.#readFrames();
  }

  async #readFrames(): Promise<void> {
    const fragments: Uint8Array[] = [];
    let isText = false;
    for (;;) {
      const [first, second] = await this.#read(2);
      let length = second!;
      if (length >= LENGTH_IN_2_BYTES) {
        const size = length === LENGTH_IN_2_BYTES ? 2 : 8;
        length = bigEndian(await this.#read(size));
      }
      const payload = await this.#read(length);
      const opcode = first! & 0x0f;
      if (opcode === CLOSE) {
        const code = payload.subarray(0, 2);
        const reason = fromUtf8(payload.subarray(2));
        return this.#ended.resolve([bigEndian(code) || CLOSE_NO_CODE, reason]);
      }
      if (opcode === PING) this.#write(PONG, payload);
      if (opcode > CLOSE) continue;
      if (fragments.length === 0) isText = opcode === TEXT;
      fragments.push(payload);
      if (first! < FINAL) continue;
      const message = concat(fragments.splice(0));
      this.#listener.onMessage(isText ? fromUtf8(message) : message);
    }
  }

  /** Polls until it has `count` bytes. */
  async #read(count: number): Promise<Uint8Array> {
    while (this.#incoming.length < count) {
      const seconds = this.#mayWait ? WAIT_SECONDS : 0;
      const numbers = `${this.receivedBytes} ${seconds}`;
      const bytes = await this.#exchange("poll", numbers);
      this.receivedBytes += bytes.length;
      if (bytes.length > 0) this.#incoming.push(bytes);
      else if (!this.#mayWait) await sleep(PAUSE_MS);
    }
    return this.#incoming.take(count);
  }

  #write(opcode: number, payload: Uint8Array): void {
    if (!this.#key || this.#isClosing) return;
    this.#isClosing = opcode === CLOSE;
    this.#outgoing.push(headerOf(opcode, payload.length));
    this.#outgoing.push(payload);
    if (this.#isCorked) return;
    this.#turn = this.#turn.then(() => this.#sendAll()).catch(this.#fail);
  }

  async #sendAll(): Promise<void> {
    while (this.#outgoing.length > 0) {
      const bytes = this.#outgoing.take(SEND_BYTES_MAX);
      const offset = this.#sentBytes;
      this.#sentBytes += bytes.length;
      const keepalive =
        this.#isClosing && isBrowser() && bytes.length < KEEPALIVE_BYTES_MAX;
      await this.#exchange("send", `${offset}`, bytes, keepalive);
    }
  }

  async #exchange(
    action: "poll" | "send",
    numbers: string,
    bytes: ArrayLike<number> = [],
    keepalive = false,
  ): Promise<Uint8Array> {
    const body = concat([toUtf8(`${this.#key} ${numbers}\n`), bytes]);
    const url = withoutTokens(this.#url, { oncewire_http: action });
    const response = await this.#post(url, body, keepalive);
    if (action === "send" && response.status === GONE) {
      await within(CLOSE_FRAME_MS, this.#ended.promise);
    }
    if (!isSuccess(response)) throw new Error(`HTTP status ${response.status}`);
    return new Uint8Array(await response.arrayBuffer());
  }

  #post(url: string, body?: Uint8Array, keepalive = false): Promise<Response> {
    return fetch(url, {
      method: "POST",
      body: body as Uint8Array<ArrayBuffer>,
      credentials: "include",
      redirect: "error",
      keepalive,
      // A page that ends cancels the poll, which must not cancel the close frame.
      signal: keepalive ? null : this.#abort.signal,
    });
  }
}

function isSuccess({ status, headers }: Response): boolean {
  const type = headers.get("content-type");
  return status === 200 && type === "application/octet-stream";
}

/** The header ends with a mask of zero, which leaves the payload as it is. */
function headerOf(opcode: number, length: number): Uint8Array {
  const low = [length >> 8, length];
  let size = [length];
  if (length >= LENGTH_IN_2_BYTES) size = [LENGTH_IN_2_BYTES, ...low];
  if (length > 0xffff) {
    size = [LENGTH_IN_8_BYTES, 0, 0, 0, 0, length >> 24, length >> 16, ...low];
  }
  size[0]! |= MASKED;
  return Uint8Array.of(FINAL | opcode, ...size, 0, 0, 0, 0);
}

function bigEndian(bytes: Uint8Array): number {
  return bytes.reduce((number, byte) => number * 256 + byte, 0);
}
