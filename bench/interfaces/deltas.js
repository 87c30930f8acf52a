// The readers of deltas.py. The program prints a line when it has joined, and then one
// for each value that all of its members have. It answers each line of input with a report.

import { createHash } from "node:crypto";
import { subscribe } from "node:diagnostics_channel";
import { createInterface } from "node:readline";

/**
 * @import { Socket } from "node:net"
 * @typedef {object} Task
 * @property {"gateway" | "centrifugo"} server
 * @property {"json" | "protobuf"} protocol
 * @property {string} url
 * @property {string} token
 * @property {string} group
 * @property {boolean} isBinary
 * @property {number} members
 */

/** @type {Task} */
const task = JSON.parse(process.argv[2]);

/** @type {Set<Socket>} */
const sockets = new Set();
subscribe("net.client.socket", (message) => {
  sockets.add(/** @type {{ socket: Socket }} */ (message).socket);
});

/**
 * These are hashed only for a report, so that the check does not count as CPU time.
 * @type {unknown[]}
 */
const values = [];

/** @param {unknown} value */
function keep(value) {
  values.push(value);
  console.log();
}

/** @param {unknown} value */
function digest(value) {
  const content = value instanceof Uint8Array ? value : JSON.stringify(value);
  return createHash("sha256").update(content).digest("hex");
}

async function readWithOurClient() {
  const { OncewireClient } = await import("oncewire-client");
  const { url, protocol } = task;
  const client = new OncewireClient({ getUrl: () => url, protocol });
  await client.start();
  const group = client.group(task.group);
  async function read() {
    for await (const { data } of group) {
      keep(task.isBinary ? data.binary : data.json);
    }
  }
  void read();
}

async function readWithCentrifuge() {
  const { Centrifuge } = await (task.protocol === "json"
    ? import("centrifuge")
    : import("centrifuge/build/protobuf"));
  // Our client uses the same package.
  const { WebSocket: websocket } = await import("ws");
  const client = new Centrifuge(task.url, { token: task.token, websocket });
  const subscription = client.newSubscription(task.group, { delta: "fossil" });
  const needsParsing = task.protocol === "protobuf" && !task.isBinary;
  const decoder = new TextDecoder();
  subscription.on("publication", ({ data }) =>
    keep(needsParsing ? JSON.parse(decoder.decode(data)) : data),
  );
  subscription.subscribe();
  client.connect();
  await subscription.ready();
}

let deliveries = 0;

function countDelivery() {
  if (++deliveries % task.members === 0) console.log();
}

/**
 * A member that acknowledges each value, and decodes nothing. Its token has the group.
 * @param {() => void} onJoined
 */
function addGatewayMember(onJoined) {
  const protocol = "json.reliable.webpubsub.azure.v1";
  const socket = new WebSocket(`${task.url}&oncewire_delta=1`, protocol);
  socket.binaryType = "arraybuffer";
  // The first message says that the socket is connected, and has no sequence id.
  let sequenceId = -1;
  socket.addEventListener("message", () => {
    if (++sequenceId === 0) return onJoined();
    socket.send(JSON.stringify({ type: "sequenceAck", sequenceId }));
    countDelivery();
  });
}

/** @param {() => void} onJoined */
function addCentrifugoMember(onJoined) {
  const socket = new WebSocket(task.url);
  socket.addEventListener("open", () => {
    socket.send(JSON.stringify({ id: 1, connect: { token: task.token } }));
    const request = { channel: task.group, delta: "fossil" };
    socket.send(JSON.stringify({ id: 2, subscribe: request }));
  });
  socket.addEventListener("message", ({ data }) => {
    for (const line of data.split("\n")) {
      if (line === "{}") socket.send(line);
      else if (line.startsWith('{"id":2,"subscribe"')) onJoined();
      else if (line.startsWith('{"push"')) countDelivery();
    }
  });
}

const isOurs = task.server === "gateway";
if (task.members === 1) {
  await (isOurs ? readWithOurClient() : readWithCentrifuge());
} else {
  const addMember = isOurs ? addGatewayMember : addCentrifugoMember;
  for (let count = 0; count < task.members; count++) {
    await new Promise((done) => addMember(() => done(null)));
  }
}
console.log();

createInterface({ input: process.stdin }).on("line", () => {
  let bytes = 0;
  for (const socket of sockets) bytes += socket.bytesRead;
  const digests = values.splice(0).map(digest);
  console.log(JSON.stringify({ bytes, sockets: sockets.size, digests }));
});
