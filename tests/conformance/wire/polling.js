/**
 * The HTTP transport, on both sides of the tap. Each side is a stream of a WebSocket's bytes with its own key and offsets,
 * because the tap loses and adds frames.
 */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { Duplex } from "node:stream";

const BYTES_MAX = 64 * 1024;
const WAIT_SECONDS_MAX = 25;
/** How long a socket outlasts a cancelled poll. */
const GRACE_MS = 1_000;
const SUCCESS = { "content-type": "application/octet-stream" };
const GONE = 410;

export const UNWANTED_UPGRADE =
  'the client has opened a WebSocket, although its transport is "http"';

/** Returns `"open"`, `"poll"` or `"send"`, or null if the URL is not one of the HTTP transport. */
export function actionOf(url) {
  return new URL(url, "http://kit").searchParams.get("oncewire_http");
}

/** Returns the first line of a body, and the bytes after it. */
export function splitBody(body) {
  const end = body.indexOf("\n");
  return [body.toString("utf8", 0, end), body.subarray(end + 1)];
}

/** One `open` of the client. It has the methods of an `Upgrade`. */
export class Opening {
  #response;
  #gateways;

  /** `gateways` is a `RoundRobin`. */
  constructor(request, response, gateways) {
    const query = new URL(request.url, "http://kit").searchParams;
    this.request = request;
    this.subprotocol = query.get("oncewire_subprotocol");
    this.stream = new ServedSocket(response);
    this.#response = response;
    this.#gateways = gateways;
  }

  reset() {
    this.#response.socket.resetAndDestroy();
  }

  refuse(status) {
    this.#response.writeHead(status).end();
  }

  async dial(onAnswer) {
    const { request, subprotocol, stream } = this;
    const answer = await this.#gateways.ask(request).catch(() => undefined);
    if (!answer || stream.destroyed) return stream.destroy();
    const { status, headers, body } = answer;
    if (!isSuccess(answer)) {
      this.#response.writeHead(status, headers).end(body);
      return onAnswer({ status });
    }
    const [key, frames] = splitBody(body);
    const [path] = request.url.split("?");
    const gateway = key
      ? new DialledSocket(this.#gateways, path, key)
      : endedSocket(frames);
    if (key) stream.open();
    onAnswer({ status, subprotocol, gateway });
  }
}

function isSuccess({ status, headers }) {
  return status === 200 && headers["content-type"] === SUCCESS["content-type"];
}

/** The gateway's end of a resume that can't succeed. */
function endedSocket(frames) {
  const socket = new Duplex({ read() {}, write: (_, __, done) => done() });
  socket.push(frames);
  socket.push(null);
  return socket;
}

/** The stream that leads to the client. If it ends without `open()`, the client gets an empty key and all its bytes. */
class ServedSocket extends Duplex {
  key = randomUUID();
  #opening;
  #offsets = { poll: 0, send: 0 };
  #unpolled = Buffer.alloc(0);
  /** The response of the poll that waits. */
  #poll;

  constructor(opening) {
    super();
    this.#opening = opening;
    opening.on("close", () => {
      if (!opening.writableEnded) this.destroy();
    });
  }

  open() {
    this.#opening.writeHead(200, SUCCESS).end(`${this.key}\n`);
  }

  /** Answers a poll or a send. Throws if the request breaks the transport's rules. */
  serve(action, body, response) {
    const [line, bytes] = splitBody(body);
    const [, offset, wait] = line.split(" ").map(Number);
    const expected = this.#offsets[action];
    assert.ok(
      offset === expected,
      `a ${action} has the offset ${offset}, and not ${expected}`,
    );
    if (action === "poll") return this.#hold(response, wait);
    assert.ok(bytes.length <= BYTES_MAX, `a send has ${bytes.length} bytes`);
    this.#offsets.send += bytes.length;
    this.push(bytes);
    response.writeHead(200, SUCCESS).end();
  }

  #hold(response, wait) {
    assert.ok(!this.#poll, "the client runs two polls at once");
    assert.ok(wait <= WAIT_SECONDS_MAX, `a poll has the wait ${wait}`);
    this.#poll = response;
    const timer = setTimeout(() => {
      if (this.#poll === response) this.#answerPoll();
    }, wait * 1_000);
    response.on("close", () => {
      clearTimeout(timer);
      if (response.writableEnded) return;
      setTimeout(() => this.destroy(), GRACE_MS);
    });
    this.#flush();
  }

  #flush() {
    if (!this.#poll || this.destroyed) return;
    if (this.#unpolled.length > 0) return this.#answerPoll();
    if (!this.writableFinished) return;
    this.#poll.writeHead(GONE).end();
    this.destroy();
  }

  #answerPoll() {
    const bytes = this.#unpolled.subarray(0, BYTES_MAX);
    this.#unpolled = this.#unpolled.subarray(bytes.length);
    this.#offsets.poll += bytes.length;
    this.#poll.writeHead(200, SUCCESS).end(bytes);
    this.#poll = undefined;
  }

  _read() {}

  _write(chunk, _, done) {
    this.#unpolled = Buffer.concat([this.#unpolled, chunk]);
    // Frames that are written together go into one response.
    queueMicrotask(() => this.#flush());
    done();
  }

  _final(done) {
    if (!this.#opening.writableEnded) {
      this.#opening.writeHead(200, SUCCESS).write("\n");
      this.#opening.end(this.#unpolled);
    }
    this.once("finish", () => this.#flush());
    done();
  }

  _destroy(error, done) {
    for (const response of [this.#opening, this.#poll]) {
      if (response && !response.writableEnded) response.destroy();
    }
    done(error);
  }
}

/** The stream that leads to the gateway. */
class DialledSocket extends Duplex {
  #gateways;
  #path;
  #key;
  #abort = new AbortController();
  #sentBytes = 0;

  constructor(gateways, path, key) {
    super();
    this.#gateways = gateways;
    this.#path = path;
    this.#key = key;
    void this.#pollAll();
  }

  async #pollAll() {
    let offset = 0;
    while (!this.destroyed) {
      const answer = await this.#ask("poll", `${offset} ${WAIT_SECONDS_MAX}`);
      if (!isSuccess(answer)) break;
      offset += answer.body.length;
      this.push(answer.body);
    }
    this.push(null);
  }

  async #sendAll(bytes) {
    for (let start = 0; start < bytes.length; start += BYTES_MAX) {
      const part = bytes.subarray(start, start + BYTES_MAX);
      const answer = await this.#ask("send", this.#sentBytes, part);
      // The poll then ends too, but may first bring the gateway's close frame.
      if (answer.status === GONE) return;
      if (!isSuccess(answer)) return this.destroy();
      this.#sentBytes += part.length;
    }
  }

  /** The answer has no status if the request has failed. */
  #ask(action, numbers, bytes = Buffer.alloc(0)) {
    const url = `${this.#path}?oncewire_http=${action}`;
    const line = Buffer.from(`${this.#key} ${numbers}\n`);
    const body = Buffer.concat([line, bytes]);
    return this.#gateways
      .ask({ method: "POST", url }, body, this.#abort.signal)
      .catch(() => ({}));
  }

  _read() {}

  async _writev(writes, done) {
    await this.#sendAll(Buffer.concat(writes.map(({ chunk }) => chunk)));
    done();
  }

  _final(done) {
    this.#abort.abort();
    done();
  }

  _destroy(error, done) {
    this.#abort.abort();
    done(error);
  }
}
