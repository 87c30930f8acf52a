/**
 * A proxy that reads the headers of WebSocket frames, for tests of compression. It can cut a socket in the middle of a
 * frame. After each cut it changes between passing and removing the clients' offer of compression.
 */
import { once } from "node:events";
import net from "node:net";

const HEAD_END = "\r\n\r\n";
const EXTENSIONS = /^sec-websocket-extensions:.*\r\n/im;
/** A cut spares frames of fewer bytes, such as acks, and this many larger ones. */
const CUT = { bytesMin: 300, framesSpared: 2 };

export class FrameProxy {
  /** Each frame that has passed whole: `{ direction, isNegotiated, isCompressed, isFinal, bytes }`. */
  frames = [];
  /** The same for each frame that was cut. */
  cutFrames = [];
  #passesOffers = true;
  #plan;
  #sockets = new Set();

  /** Opens a proxy in front of `gateway`. It ends after test `t`. */
  static async start(t, gateway) {
    const proxy = new FrameProxy();
    const server = net.createServer((client) =>
      proxy.#connect(client, net.connect(gateway.port, "127.0.0.1")),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    proxy.endpoint = `http://127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      for (const socket of proxy.#sockets) socket.destroy();
    });
    return proxy;
  }

  /** Cuts one of the next frames that go `"up"` or `"down"`. On a socket with compression, it is a compressed one. */
  planCut(direction) {
    this.#plan = { direction, framesSpared: CUT.framesSpared };
  }

  #connect(client, server) {
    for (const socket of [client, server]) {
      socket.setNoDelay().on("error", () => {});
      this.#sockets.add(socket);
      socket.on("close", () => this.#sockets.delete(socket));
    }
    let isNegotiated = false;
    const onFrame = (direction, frame) =>
      this.#admit({ direction, isNegotiated, ...frame });
    forward(client, server, {
      onHead: (head) =>
        this.#passesOffers ? head : head.replace(EXTENSIONS, ""),
      onFrame: (frame) => onFrame("up", frame),
    });
    forward(server, client, {
      onHead(head) {
        isNegotiated = EXTENSIONS.test(head);
        return head;
      },
      onFrame: (frame) => onFrame("down", frame),
    });
  }

  /** Records a frame. Returns false if it is to be cut. */
  #admit(frame) {
    const isCandidate =
      frame.direction === this.#plan?.direction &&
      frame.isCompressed === frame.isNegotiated &&
      frame.bytes >= CUT.bytesMin;
    if (isCandidate && this.#plan.framesSpared-- === 0) {
      this.#plan = undefined;
      this.#passesOffers = !this.#passesOffers;
      this.cutFrames.push(frame);
      return false;
    }
    this.frames.push(frame);
    return true;
  }
}

/** Passes an HTTP head as `onHead` returns it, and then frames until `onFrame` returns false. */
function forward(from, to, { onHead, onFrame }) {
  let unread = Buffer.alloc(0);
  let hasHead = false;
  function take(bytes) {
    const taken = unread.subarray(0, bytes);
    unread = unread.subarray(bytes);
    return taken;
  }

  from.on("close", () => to.end());
  from.on("data", (chunk) => {
    if (!to.writable) return;
    unread = Buffer.concat([unread, chunk]);
    if (!hasHead) {
      const end = unread.indexOf(HEAD_END);
      if (end < 0) return;
      to.write(onHead(take(end + HEAD_END.length).toString()));
      hasHead = true;
    }
    for (let frame = firstFrame(unread); frame; frame = firstFrame(unread)) {
      if (!onFrame(frame)) {
        to.end(take(Math.floor(frame.bytes / 2)));
        from.destroy();
        return;
      }
      to.write(take(frame.bytes));
    }
  });
}

/** Describes the frame at the start of `buffer`, if it is complete. `bytes` includes its header. */
function firstFrame(buffer) {
  if (buffer.length < 2) return undefined;
  let payloadBytes = buffer[1] & 0x7f;
  const lengthBytes = { 126: 2, 127: 8 }[payloadBytes] ?? 0;
  const maskBytes = buffer[1] & 0x80 ? 4 : 0;
  const headerBytes = 2 + lengthBytes + maskBytes;
  if (buffer.length < headerBytes) return undefined;
  if (lengthBytes === 2) payloadBytes = buffer.readUInt16BE(2);
  if (lengthBytes === 8) payloadBytes = Number(buffer.readBigUInt64BE(2));
  const bytes = headerBytes + payloadBytes;
  if (buffer.length < bytes) return undefined;
  return {
    isFinal: (buffer[0] & 0x80) !== 0,
    isCompressed: (buffer[0] & 0x40) !== 0,
    bytes,
  };
}
