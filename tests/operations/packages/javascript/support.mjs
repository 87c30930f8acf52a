import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import WebSocket from "ws";

// packages.test.js copies these from tests/tools/js.
import { GatewayLog } from "./gateway_log.mjs";
import { hangTimeoutMs } from "./waiting.mjs";

const TURN_MS = 10;
const TURNS_MAX = hangTimeoutMs(120_000) / TURN_MS;

/** Fails if a gateway's output has a panic or an ERROR. Call it in an `after` hook of test `t`. */
export function checkLog(t, text) {
  const log = new GatewayLog(t);
  log.add(text);
  if (!t.passed) t.diagnostic(log.toString());
  log.end();
}

/** The same for a gateway of `startGateway`, which it stops first. */
export async function stopAndCheck(t, gateway) {
  await gateway.stop();
  checkLog(t, gateway.log);
}

/** Waits until `condition()` is truthy. The limit only guards against a hang. */
export async function until(condition) {
  for (let turn = 0; !(await condition()); turn++) {
    if (turn === TURNS_MAX) throw new Error(`timed out: ${condition}`);
    await sleep(TURN_MS);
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
