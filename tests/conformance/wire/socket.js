/** As much of a WebSocket client as the witness and the reference client need. */
import { randomBytes } from "node:crypto";
import http from "node:http";

import { CODECS } from "./codecs.js";
import {
  closeCodeOf,
  closePayloadOf,
  frameOf,
  OPCODES,
  readMessages,
} from "./websocket.js";

/** The code of a socket that has ended without a close frame. */
const ABNORMAL = 1006;

/**
 * Resolves to a socket with `send(frame)`, `close(code)`, `destroy()` and `closed`, a promise of the close code. No
 * frame comes before that. An HTTP error has its `status`. `timeoutMs` limits the handshake, and `agent` is a pool of
 * connections.
 */
export function connect(url, onFrame, options = {}) {
  const { codec = CODECS.json, timeoutMs, agent = false } = options;
  const request = http.get(url.replace(/^ws/, "http"), {
    agent,
    timeout: timeoutMs,
    headers: {
      connection: "upgrade",
      upgrade: "websocket",
      "sec-websocket-version": 13,
      "sec-websocket-key": randomBytes(16).toString("base64"),
      "sec-websocket-protocol": codec.subprotocol,
    },
  });
  return new Promise((resolve, reject) => {
    request.on("error", reject);
    request.on("timeout", () => request.destroy(new Error("no handshake")));
    request.on("response", (response) => {
      const status = response.resume().statusCode;
      reject(Object.assign(new Error(`status ${status}`), { status }));
    });
    request.on("upgrade", (_, stream, head) => {
      stream.setTimeout(0).unshift(head);
      resolve(attach(stream, codec, onFrame));
    });
  });
}

function attach(stream, codec, onFrame) {
  let code = ABNORMAL;

  function write(opcode, payload) {
    stream.write(frameOf(opcode, payload, { isFromClient: true }));
  }

  function onMessage({ opcode, payload }) {
    if (opcode === codec.opcode) onFrame(codec.decode(payload, "down"));
    if (opcode === OPCODES.ping) write(OPCODES.pong, payload);
    if (opcode === OPCODES.close) {
      code = closeCodeOf(payload);
      stream.destroy();
    }
  }

  stream.setNoDelay().on("error", () => {});
  stream.on("end", () => stream.destroy());
  setImmediate(() => readMessages(stream, onMessage));
  return {
    send: (frame) => write(codec.opcode, codec.encode(frame, "up")),
    close: (ownCode) => write(OPCODES.close, closePayloadOf(ownCode)),
    destroy: () => stream.destroy(),
    closed: new Promise((resolve) => stream.on("close", () => resolve(code))),
  };
}
