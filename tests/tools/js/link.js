/**
 * A TCP proxy that behaves like a real link: it has a bandwidth and a delay, and can stall or be cut.
 */
import { once } from "node:events";
import net from "node:net";
import { setTimeout as sleep } from "node:timers/promises";

/** What one direction of a connection holds before it stops reading, like the queue of a router. */
const QUEUE_BYTES = 64 * 1024;
/** A limited link passes its bytes in this many pieces a second. */
const PIECES_PER_SECOND = 20;
const STALL_POLL_MS = 20;

/** The conditions of one direction. A test may change them at any time. Each connection has the whole bandwidth. */
class Direction {
  bytesPerSecond = Infinity;
  delayMs = 0;
  /** While true, nothing passes, not even the end of a connection, and nothing is lost. */
  isStalled = false;
  /** It stalls once this many more bytes have passed. */
  bytesUntilStall = Infinity;
  /** The bytes that have passed, on all connections. */
  bytes = 0;
}

export class Link {
  up = new Direction();
  down = new Direction();
  /** While true, each new connection is reset. */
  isRefusing = false;
  /** The numbers of connections that it has accepted and refused. */
  accepted = 0;
  refused = 0;
  /** The link's own end of its newest connection to `upstream`. */
  upstreamSocket;
  #sockets = new Set();

  /** Opens a link to `upstream`, which is `host:port`. It ends after test `t`. */
  static async start(t, upstream) {
    const link = new Link();
    link.upstream = upstream;
    const server = net.createServer({ allowHalfOpen: true }, (socket) =>
      link.#connect(socket),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    link.address = `127.0.0.1:${server.address().port}`;
    link.endpoint = `http://${link.address}`;
    t.after(() => {
      server.close();
      link.cut();
    });
    return link;
  }

  /** Sets the same conditions in both directions, such as `{ isStalled: true }`. */
  set(conditions) {
    Object.assign(this.up, conditions);
    Object.assign(this.down, conditions);
  }

  /** Makes the link fast again. */
  mend() {
    this.isRefusing = false;
    this.set({
      bytesPerSecond: Infinity,
      delayMs: 0,
      isStalled: false,
      bytesUntilStall: Infinity,
    });
  }

  /** Drops each connection, with whatever is under way. */
  cut() {
    for (const socket of this.#sockets) socket.destroy();
  }

  #connect(client) {
    client.on("error", () => {});
    if (this.isRefusing) {
      this.refused++;
      client.resetAndDestroy();
      return;
    }
    this.accepted++;
    const { hostname, port } = new URL(`http://${this.upstream}`);
    const server = net.connect({ host: hostname, port, allowHalfOpen: true });
    server.on("error", () => {});
    this.upstreamSocket = server;
    for (const socket of [client, server]) {
      socket.setNoDelay();
      this.#sockets.add(socket);
      socket.on("close", () => this.#sockets.delete(socket));
    }
    forward(client, server, this.up);
    forward(server, client, this.down);
  }
}

/** Passes what `from` sends, and then its end, under the conditions of `direction`. */
function forward(from, to, direction) {
  const queue = [];
  let queuedBytes = 0;
  let isPassing = false;

  async function passAll() {
    isPassing = true;
    while (queue.length > 0 && !to.destroyed) {
      const { dueAt, chunk, finish } = queue.shift();
      const wait = dueAt - performance.now();
      if (wait > 0) await sleep(wait);
      await whileStalled(to, direction);
      if (finish) {
        finish();
        continue;
      }
      await pass(chunk, to, direction);
      queuedBytes -= chunk.length;
      if (queuedBytes < QUEUE_BYTES) from.resume();
    }
    isPassing = false;
  }

  function enqueue(item) {
    queue.push({ dueAt: performance.now() + direction.delayMs, ...item });
    if (!isPassing) void passAll();
  }

  from.on("data", (chunk) => {
    queuedBytes += chunk.length;
    if (queuedBytes >= QUEUE_BYTES) from.pause();
    enqueue({ chunk });
  });
  from.on("end", () => enqueue({ finish: () => to.end() }));
  from.on("close", () => enqueue({ finish: () => to.destroySoon() }));
}

async function pass(chunk, to, direction) {
  let rest = chunk;
  while (rest.length > 0 && !to.destroyed) {
    const { bytesPerSecond, bytesUntilStall } = direction;
    const pieceBytes = Math.min(
      Math.ceil(bytesPerSecond / PIECES_PER_SECOND),
      bytesUntilStall,
    );
    const piece = rest.subarray(0, Math.min(pieceBytes, rest.length));
    rest = rest.subarray(piece.length);
    if (bytesPerSecond !== Infinity) {
      await sleep((1000 * piece.length) / bytesPerSecond);
    }
    await whileStalled(to, direction);
    await new Promise((resolve) => to.write(piece, resolve));
    direction.bytes += piece.length;
    direction.bytesUntilStall -= piece.length;
    if (direction.bytesUntilStall <= 0) {
      direction.bytesUntilStall = Infinity;
      direction.isStalled = true;
    }
  }
}

async function whileStalled(to, direction) {
  while (direction.isStalled && !to.destroyed) await sleep(STALL_POLL_MS);
}
