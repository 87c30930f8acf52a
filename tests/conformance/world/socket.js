/** As much of a WebSocket client as the world needs, because Node.js 20 has none. Its frames are JSON. */
import { randomBytes } from "node:crypto";
import http from "node:http";

const PROTOCOL = "json.reliable.webpubsub.azure.v1";
const OPCODES = { text: 1, close: 8, ping: 9, pong: 10 };
const FINAL = 0x80;
const MASKED = 0x80;

/** Resolves to a socket with `send(frame)`, `destroy()` and the promise `closed`. An HTTP error has its `status`. */
export function connect(url, onFrame) {
  const request = http.get(url.replace(/^ws/, "http"), {
    agent: false,
    headers: {
      connection: "upgrade",
      upgrade: "websocket",
      "sec-websocket-version": 13,
      "sec-websocket-key": randomBytes(16).toString("base64"),
      "sec-websocket-protocol": PROTOCOL,
    },
  });
  return new Promise((resolve, reject) => {
    request.on("error", reject);
    request.on("response", (response) => {
      const status = response.resume().statusCode;
      reject(Object.assign(new Error(`status ${status}`), { status }));
    });
    request.on("upgrade", (_, socket, head) => {
      socket.unshift(head);
      resolve(attach(socket, onFrame));
    });
  });
}

function attach(socket, onFrame) {
  let unread = Buffer.alloc(0);
  socket.setNoDelay().on("error", () => {});
  socket.on("data", (chunk) => {
    unread = Buffer.concat([unread, chunk]);
    for (let frame = decode(unread); frame; frame = decode(unread)) {
      const { opcode, payload, bytes } = frame;
      unread = unread.subarray(bytes);
      if (opcode === OPCODES.text) onFrame(JSON.parse(payload));
      if (opcode === OPCODES.ping) socket.write(encode(OPCODES.pong, payload));
      if (opcode === OPCODES.close) socket.destroy();
    }
  });
  socket.on("end", () => socket.destroy());
  return {
    send(frame) {
      socket.write(encode(OPCODES.text, Buffer.from(JSON.stringify(frame))));
    },
    destroy: () => socket.destroy(),
    closed: new Promise((resolve) => socket.on("close", resolve)),
  };
}

/** Takes up to 64 KiB. A mask of zeros leaves the payload as it is. */
function encode(opcode, payload) {
  const { length } = payload;
  if (length > 0xffff) throw new RangeError("the frame is too large");
  const size =
    length < 126
      ? [MASKED | length]
      : [MASKED | 126, length >> 8, length & 0xff];
  const header = Buffer.from([FINAL | opcode, ...size, 0, 0, 0, 0]);
  return Buffer.concat([header, payload]);
}

/** Returns the frame at the start of `buffer`, if it is complete. `bytes` includes its header. */
function decode(buffer) {
  let length = buffer[1];
  const start = { 126: 4, 127: 10 }[length] ?? 2;
  if (buffer.length < start) return undefined;
  if (start === 4) length = buffer.readUInt16BE(2);
  if (start === 10) length = Number(buffer.readBigUInt64BE(2));
  const bytes = start + length;
  if (buffer.length < bytes) return undefined;
  const payload = buffer.subarray(start, bytes);
  return { opcode: buffer[0] & 0x0f, payload, bytes };
}
