/** `permessage-deflate` in Node.js. `tests/browser` has the same for browsers. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { closeSync, openSync } from "node:fs";
import { open } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { OncewireClient } from "oncewire-client";
import { WebSocketServer } from "ws";

import {
  assertExactlyOnceWithCompression,
  compressedBytes,
  CONFIG,
  prose,
} from "../../../tests/tools/js/compression.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { startOurs } from "../../../tests/tools/js/members.js";
import {
  collect,
  connect,
  numbers,
  PROTOCOLS,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

for (const protocol of PROTOCOLS) {
  test(`each message arrives once through cuts, with and without compression, in ${protocol}`, (t) =>
    assertExactlyOnceWithCompression(t, protocol, (options) =>
      startOurs(OncewireClient, options),
    ));
}

/** Runs `work` while each thread of the pool waits to open a named pipe. */
async function withoutThreadPool(t, work) {
  const pipe = path.join(await temporaryDirectory(t), "pipe");
  execFileSync("mkfifo", [pipe]);
  const threads = Number(process.env.UV_THREADPOOL_SIZE ?? 4);
  const opening = numbers(threads).map(() => open(pipe, "r"));
  try {
    await work();
  } finally {
    const writer = openSync(pipe, "r+");
    for (const reader of await Promise.all(opening)) await reader.close();
    closeSync(writer);
  }
}

test("compressed messages pass while the application occupies the thread pool", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const url = await urlOf(gateway, { groups: ["room"] });
  const client = await connect(t, gateway, { getUrl: () => url });
  const messages = collect(client);
  const text = prose("text", 5_000);
  await withoutThreadPool(t, async () => {
    await within("the ack", client.publish("room", { text }));
    await until("the message", () => messages.length === 1);
  });
  assert.equal(messages[0].data.text, text);
  for (const direction of ["sent", "received"]) {
    const { plain } = await compressedBytes(gateway, direction);
    assert.ok(plain >= 5_000, `${direction}: ${plain} bytes`);
  }
});

/** Starts another server, such as a proxy that compresses by itself. Returns a client, and its socket there. */
async function connectToOtherServer(t) {
  const server = new WebSocketServer({
    host: "127.0.0.1",
    port: 0,
    perMessageDeflate: { threshold: 0 },
  });
  await once(server, "listening");
  t.after(() => server.close());
  const accepted = once(server, "connection");
  const getUrl = () => `ws://127.0.0.1:${server.address().port}/`;
  const connecting = connect(t, {}, { getUrl, responseTimeoutMs: 600_000 });
  const [socket, { socket: transport }] = await accepted;
  assert.equal(socket.extensions, "permessage-deflate");
  const session = {
    connectionId: "id",
    reconnectionToken: "token",
    position: "epoch.0",
  };
  socket.send(
    JSON.stringify({ type: "system", event: "connected", ...session }),
  );
  return { client: await connecting, socket, transport };
}

test("it reads compressed fragments, from a server that would keep its context", async (t) => {
  const { client, socket } = await connectToOtherServer(t);
  const messages = collect(client);
  const data = prose("text", 2_000);
  for (const sequenceId of numbers(3)) {
    const fields = { type: "message", from: "server", dataType: "text" };
    const frame = JSON.stringify({ ...fields, sequenceId, data });
    socket.send(frame.slice(0, 1_000), { fin: false });
    socket.ping();
    socket.send(frame.slice(1_000));
  }
  await until("the messages", () => messages.length === 3);
  for (const message of messages) assert.equal(message.data.text, data);
});

test("data that can't be inflated ends the socket, and not the process", async (t) => {
  const { client, transport } = await connectToOtherServer(t);
  const blockOfReservedType = 0x07;
  transport.write(Buffer.from([0xc1, 1, blockOfReservedType]));
  const ends = client.events.disconnected;
  await until("the end of the socket", () => ends.length > 0);
  assert.match(ends[0].reason, /invalid block type/);
  assert.deepEqual(client.events.sessionLost, []);
});
