import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";

/** Waits until `condition()` is truthy. The limit only guards against a hang. */
export async function until(condition) {
  for (let turn = 0; !(await condition()); turn++) {
    if (turn === 12_000) throw new Error(`timed out: ${condition}`);
    await sleep(10);
  }
}

/** Opens a WebSocket that collects its `frames`. `closed` resolves to its close code. */
export async function open(url, subprotocol) {
  const socket = new WebSocket(url, subprotocol ? [subprotocol] : []);
  socket.frames = [];
  socket
    .on("message", (frame) => socket.frames.push(frame))
    .on("error", () => {});
  socket.closed = new Promise((resolve) => socket.on("close", resolve));
  await once(socket, "open");
  return socket;
}
