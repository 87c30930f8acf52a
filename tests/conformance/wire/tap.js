/**
 * A link between a client and a gateway that reads each frame. It can lose a frame, or answer in the gateway's place.
 * It serves both transports, and uses the client's towards the gateway.
 */
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";

import { CODECS } from "./codecs.js";
import { actionOf, Opening, splitBody, UNWANTED_UPGRADE } from "./polling.js";
import { RoundRobin } from "./round_robin.js";
import { isCheck, Upgrade } from "./upgrade.js";
import {
  closeCodeOf,
  closePayloadOf,
  frameOf,
  OPCODES,
  readMessages,
} from "./websocket.js";

const ARROWS = { up: "→", down: "←" };
/** A longer text, such as a token, is shortened in the trace. */
const SHOWN_CHARACTERS_MAX = 80;
const FRAGMENT_BYTES = 100_000;

export class Tap {
  /** Each socket that the client has tried to open, in their order. */
  sockets = [];
  /** Gets each new socket. It may return an HTTP status that refuses it, `"reset"` or `"hang"`. */
  onHandshake;
  /** Gets `(frame, socket)` for each frame in both directions. The frame is lost if it returns true. */
  loses;
  #trial;
  #gateways;
  /** By key, the stream of each socket of the HTTP transport. */
  #served = new Map();

  /**
   * WebSockets go to the first of the `gateways`, and HTTP requests to each in turn. `trial` gets a note of all that
   * passes, and fails at a WebSocket if `transport` is `"http"`. The tap ends after test `t`.
   */
  static async start(t, gateways, trial, transport) {
    const tap = new Tap();
    tap.#trial = trial;
    tap.#gateways = new RoundRobin(gateways);
    // A request would fail if the tap closed its connection at that moment.
    const server = http.createServer({ keepAliveTimeout: 0 });
    server.on("request", (request, response) => tap.#answer(request, response));
    server.on("upgrade", (request, stream, head) => {
      stream.unshift(head);
      if (transport === "http") trial.fail(UNWANTED_UPGRADE);
      const handshake = new Upgrade(request, stream, gateways[0].address);
      // The faults of a scenario are outages, so they must not look like a network that blocks WebSockets.
      if (isCheck(request.url)) handshake.passCheck();
      else tap.#begin(handshake);
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    tap.address = `127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      server.closeAllConnections();
      tap.cut();
    });
    return tap;
  }

  /** Returns the frames of a `type`, or of a system `event`, on all sockets. Lost ones count too. */
  frames(name) {
    return this.sockets.flatMap((socket) => socket.frames(name));
  }

  /** Drops each socket, without a close frame. */
  cut() {
    for (const socket of this.sockets) socket.cut();
  }

  /** Lets all handshakes and frames pass again. */
  mend() {
    this.onHandshake = undefined;
    this.loses = undefined;
  }

  #begin(handshake) {
    const socket = new TappedSocket(this, this.#trial, handshake);
    this.sockets.push(socket);
    socket.begin(this.onHandshake?.(socket));
  }

  #answer(request, response) {
    const action = actionOf(request.url);
    if (action === "open") return this.#open(request, response);
    if (action) return this.#serve(action, request, response);
    // A client may ask with `HEAD` whether the gateway is there.
    response.writeHead(204, { "access-control-allow-origin": "*" }).end();
  }

  #open(request, response) {
    const opening = new Opening(request, response, this.#gateways);
    this.#served.set(opening.stream.key, opening.stream);
    this.#begin(opening);
  }

  async #serve(action, request, response) {
    const body = await buffer(request).catch(() => undefined);
    if (!body) return;
    const [line] = splitBody(body);
    const stream = this.#served.get(line.split(" ")[0]);
    if (!stream || stream.destroyed) response.writeHead(410).end();
    else this.#trial.guard(() => stream.serve(action, body, response));
  }
}

class TappedSocket {
  startedAt = performance.now();
  /** The codec of the subprotocol that the gateway has chosen, if that is a reliable one. */
  codec;
  /** The status of the handshake, once it has one. */
  status;
  /** True once the gateway has accepted the handshake. */
  isAccepted = false;
  /** By direction, the code of the close frame. */
  closeCodes = {};
  /** While this is true, nothing passes, not even the end of the socket. */
  isSilent = false;
  #tap;
  #trial;
  #handshake;
  #name;
  #frames = [];
  #held;
  /** By direction, the stream that leads there. */
  #streams = {};

  constructor(tap, trial, handshake) {
    this.#tap = tap;
    this.#trial = trial;
    this.#handshake = handshake;
    this.#name = `socket ${tap.sockets.length + 1}`;
    this.#streams.down = handshake.stream;
    this.url = handshake.request.url;
    this.query = new URL(this.url, "http://tap").searchParams;
    /** The session that it resumes or has opened. */
    this.connectionId = this.query.get("awps_connection_id") ?? undefined;
    this.isResume = this.connectionId !== undefined;
  }

  get isOpen() {
    return this.isAccepted && this.#streams.down.writable;
  }

  frames(name) {
    return this.#frames.filter(
      ({ type, event }) => name === undefined || name === (event ?? type),
    );
  }

  /** `refusal` is what `Tap.onHandshake` has returned. */
  begin(refusal) {
    const handshake = this.#handshake;
    const { request, subprotocol } = handshake;
    this.#note(`→ ${request.method} ${showUrl(this.url)} (${subprotocol})`);
    if (refusal === undefined) {
      return handshake.dial((answer) => this.#onAnswer(answer));
    }
    this.#note(`← ${refusal}, by the kit`);
    if (refusal === "reset") handshake.reset();
    if (typeof refusal !== "number") return;
    this.status = refusal;
    handshake.refuse(refusal);
  }

  /** Sends frames to the client in one write, as if from the gateway. */
  inject(...frames) {
    this.#streams.down.cork();
    for (const frame of frames) this.#write(frame);
    this.#streams.down.uncork();
  }

  #write(frame) {
    this.#note(`← ${show(frame)}, by the kit`);
    const payload = this.codec.encode(frame, "down");
    for (let start = 0; start < payload.length; start += FRAGMENT_BYTES) {
      const opcode = start === 0 ? this.codec.opcode : OPCODES.continuation;
      const fragment = payload.subarray(start, start + FRAGMENT_BYTES);
      const isFinal = start + FRAGMENT_BYTES >= payload.length;
      this.#streams.down.write(frameOf(opcode, fragment, { isFinal }));
    }
  }

  /** Delays what the client sends, until `release`. */
  hold() {
    this.#held = [];
  }

  release() {
    if (!this.#held) return;
    this.#note("passes on what the client has sent so far");
    for (const raw of this.#held) this.#streams.up.write(raw);
    this.#held = undefined;
  }

  /** Closes the socket with `code`, as if by the gateway. The gateway itself sees a cut, and keeps the session. */
  close(code) {
    this.#note(`← close ${code}, by the kit`);
    this.#streams.down.end(frameOf(OPCODES.close, closePayloadOf(code)));
    this.#streams.up.destroy();
  }

  cut() {
    if (this.isOpen) this.#note("is cut");
    for (const stream of Object.values(this.#streams)) stream.destroy();
  }

  #onAnswer({ status, subprotocol, gateway }) {
    this.status = status;
    this.#note(`← ${status}`);
    if (!gateway) return;
    this.isAccepted = true;
    this.codec = Object.values(CODECS).find(
      (codec) => codec.subprotocol === subprotocol,
    );
    this.#streams.up = gateway;
    this.#forward(this.#streams.down, "up");
    this.#forward(gateway, "down");
  }

  #forward(from, direction) {
    const to = this.#streams[direction];
    readMessages(from, (message) => {
      if (!to.writable) return;
      this.#trial.guard(() => {
        if (!this.#passes(message, direction)) return;
        if (direction === "up" && this.#held) this.#held.push(message.raw);
        else to.write(message.raw);
      });
    });
    from.on("end", () => from.end());
    from.on("close", () => {
      if (!to.writable) return;
      this.#note(`${ARROWS[direction]} end`);
      if (!this.isSilent) to.end();
    });
  }

  #passes({ opcode, payload }, direction) {
    const arrow = ARROWS[direction];
    if (opcode === OPCODES.close) {
      this.closeCodes[direction] = closeCodeOf(payload);
      const reason = payload.subarray(2);
      this.#note(`${arrow} close ${closeCodeOf(payload)} ${reason}`);
    }
    if (opcode >= OPCODES.close) return !this.isSilent;

    const frame = this.#decode(opcode, payload, direction);
    this.#frames.push(frame);
    if (frame.event === "connected") this.connectionId = frame.connectionId;
    this.#note(`${arrow} ${show(frame)}`);
    const isLost = this.isSilent || this.#tap.loses?.(frame, this);
    if (isLost) this.#note("  that frame is lost");
    return !isLost;
  }

  #decode(opcode, payload, direction) {
    const text = payload.toString(opcode === OPCODES.text ? "utf8" : "hex");
    const undecodable = { type: "undecodable", text };
    if (opcode !== this.codec?.opcode) return undecodable;
    try {
      return { ...this.codec.decode(payload, direction) };
    } catch {
      return undecodable;
    }
  }

  #note(text) {
    this.#trial.note(`${this.#name} ${text}`);
  }
}

/** Shortens the URL's tokens, for a trace. */
export function showUrl(url) {
  return url.replace(/(?<=token=[^&]{6})[^&]*(?=[^&]{6})/g, "…");
}

/** Returns JSON for a trace. */
export function show(frame) {
  return JSON.stringify(frame, (_, value) => {
    if (typeof value !== "string") return value;
    if (value.length <= SHOWN_CHARACTERS_MAX) return value;
    return `${value.slice(0, SHOWN_CHARACTERS_MAX)}…`;
  });
}
