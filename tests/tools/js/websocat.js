/**
 * The subset of websocat that the documentation uses: sends input lines as text messages, and prints received ones.
 */
import readline from "node:readline";
import { parseArgs } from "node:util";

import WebSocket from "ws";

const { values, positionals } = parseArgs({
  options: { protocol: { type: "string" } },
  allowPositionals: true,
});
const socket = new WebSocket(positionals[0], values.protocol);
socket.on("message", (data) => console.log(String(data)));
socket.on("close", () => process.exit(0));
socket.on("error", ({ message }) => {
  console.error(message);
  process.exit(1);
});
socket.on("open", () =>
  readline
    .createInterface({ input: process.stdin })
    .on("line", (line) => socket.send(line)),
);
