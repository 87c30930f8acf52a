/**
 * A gateway with default limits, under a real limit on its memory. Run it with `tests/run --only containers`.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { get } from "node:https";
import { test } from "node:test";
import { createSecureContext } from "node:tls";

import { urlWith } from "../../tools/js/bearer.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { ACCESS_KEY, Gateway } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { binary } from "../../tools/js/processes.js";
import { inParallel, until } from "../../tools/js/waiting.js";
import { MemoryLimit } from "../support/memory_limit.js";

const LIMIT_MIB = 256;
/** One socket for each 32 KiB. */
const SOCKETS_MAX = LIMIT_MIB * 32;
const HUBS = IS_FULL_SIZE ? 40 : 8;
const READERS = 64;
const TEXT = "x".repeat(100_000);
/** The history alone is larger than the limit, and so are the waiting messages. */
const MESSAGES = 3200;
/** The kernel holds 300 KiB for each client that has stopped, so CI's parallel steps get fewer of them. */
const STOPPED_SOCKETS = IS_FULL_SIZE ? 7000 : 2000;
/** On a busy machine, the first client would time out before the last has stopped. */
const PATIENT = "websocket_ping_seconds = 120\nrequest_timeout_seconds = 300\n";

const numbers = (count) => [...Array(count).keys()];

/** Signs a token. The server SDK would take a large part of the test's time for that. */
function sign(claims) {
  const text = [{ alg: "HS256", typ: "JWT" }, claims]
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  const hmac = createHmac("sha256", ACCESS_KEY).update(text);
  return `${text}.${hmac.digest("base64url")}`;
}

/** Clients that each have a user of their own. */
class Users {
  #count = 0;

  constructor(t, gateway) {
    const ca = readFileSync(gateway.trust.SSL_CERT_FILE);
    // Full handshakes take minutes in a debug build. A resumed session of TLS 1.2 needs no key exchange.
    const secureContext = createSecureContext({ ca, maxVersion: "TLSv1.2" });
    this.options = { secureContext };
    this.gateway = gateway;
    // One hook for each client would take longer than the test.
    const cleanups = [];
    this.owner = { after: (cleanup) => cleanups.push(cleanup) };
    t.after(() => cleanups.forEach((cleanup) => cleanup()));
  }

  #token(hub, groups) {
    return sign({
      aud: `${this.gateway.endpoint}/client/hubs/${hub}`,
      exp: Math.floor(Date.now() / 1000) + 3600,
      sub: `user${this.#count++}`,
      role: ["webpubsub.sendToGroup"],
      "webpubsub.group": groups,
    });
  }

  async connect(hub, groups = []) {
    const url = urlWith(this.gateway, this.#token(hub, groups), hub);
    const client = await JsonClient.connect(
      this.owner,
      url,
      undefined,
      this.options,
    );
    this.options.session ??= client.socket._socket.getSession();
    return client;
  }

  /** Joins the group `all`, and reads nothing. Returns a function that reads on, and resolves to the first messages. */
  async stoppedSocket() {
    const client = await this.connect("chat", ["all"]);
    await client.connected();
    client.socket.pause();
    return async (count) => {
      client.socket.resume();
      return client.received("message", count);
    };
  }

  /** The same for a reader of Server-Sent Events. Returns nothing if the gateway tells it to come back later. */
  async stoppedEventStream() {
    const token = this.#token("chat", ["all"]);
    const url = `${this.gateway.endpoint}/client/hubs/chat/groups/all/events?access_token=${token}`;
    const request = get(url, { ...this.options, agent: false });
    this.owner.after(() => request.destroy());
    const [response] = await once(request, "response");
    response.on("error", () => {});
    assert.equal(response.statusCode, 200);
    if (response.headers["content-length"]) return undefined;
    response.socket.pause();
    return async (count) => {
      response.socket.resume();
      let text = "";
      response.on("data", (data) => (text += data));
      const messages = () => text.match(/(?<=^data: )\{".*(?=\n\n)/gm) ?? [];
      await until("the events", () => messages().length >= count);
      return messages().map((json) => JSON.parse(json));
    };
  }
}

/** Publishes to the groups `prefix0`, `prefix1` and so on in turn. Each publish must succeed. */
async function publish(client, prefix, count) {
  for (let ackId = 1; ackId <= count; ackId++) {
    const group = `${prefix}${ackId % READERS}`;
    const message = { group, dataType: "text", data: TEXT, ackId };
    client.send({ type: "sendToGroup", ...message });
    const ack = await until("an ack", () => {
      assert.equal(client.closedWith, undefined, "the publisher was closed");
      return client.of("ack")[ackId - 1];
    });
    assert.ok(ack.success, JSON.stringify(ack));
  }
}

/** Half of the readers are absent, and the others read nothing. */
async function addReaders(users) {
  await inParallel(numbers(READERS), 16, async (number) => {
    const reader = await users.connect("chat", [`inbox${number}`]);
    if (number % 2 === 0) await reader.lose();
    else reader.socket.pause();
  });
}

/** Connects idle clients until the gateway refuses some, and returns how many got in. */
async function fillSockets(users) {
  let accepted = 0;
  let refused = 0;
  await inParallel(numbers(4 * SOCKETS_MAX), 32, async () => {
    if (refused > 0) return;
    try {
      await users.connect("chat");
      accepted++;
    } catch (error) {
      assert.match(error.message, /503/);
      refused++;
    }
  });
  return accepted;
}

/** Returns the number of the gateway's sockets with output that their client does not take. */
function blockedSockets(gateway) {
  const port = Number(new URL(gateway.endpoint).port);
  const lines = readFileSync("/proc/net/tcp", "utf8").trim().split("\n");
  const sockets = lines.map((line) => line.trim().split(/[ :]+/));
  const isBlocked = ([, , localPort, , , , sendQueue]) =>
    Number.parseInt(localPort, 16) === port &&
    Number.parseInt(sendQueue, 16) > 0;
  return sockets.filter(isBlocked).length;
}

/** Calls `run` with a gateway under the limit, and with that limit. The kernel must not kill the gateway. */
async function underLimit(t, toml, run) {
  let limit;
  try {
    limit = new MemoryLimit(LIMIT_MIB);
  } catch (error) {
    return t.skip(`no limit on memory can be set: ${error.message}`);
  }
  let gateway;
  try {
    const program = await limit.wrap(t, binary("oncewire"));
    gateway = await Gateway.start(t, { program, toml, secured: true });
    await run(gateway, limit);
  } finally {
    if (gateway?.process) await gateway.kill();
    const { kills } = limit;
    limit.remove();
    // This failure replaces that of a client, which would only show a lost socket.
    assert.equal(kills, 0, "the kernel has killed the gateway");
  }
}

test("idle clients, history and waiting messages fit into 256 MiB, also after a crash", (t) =>
  underLimit(t, '[[history]]\ngroups = "room.*"\n', async (gateway, limit) => {
    const users = new Users(t, gateway);
    const hubs = numbers(HUBS).map((number) => `tenant${number}`);
    const connectAll = (names) =>
      Promise.all(names.map((hub) => users.connect(hub)));
    const publishAll = (clients, prefix, count) =>
      Promise.all(
        clients.map((client) =>
          publish(client, prefix, count / clients.length),
        ),
      );

    const tenants = await connectAll(hubs);
    const senders = await connectAll(Array(8).fill("chat"));
    await addReaders(users);
    const [sockets] = await Promise.all([
      fillSockets(users),
      publishAll(tenants, "room.", MESSAGES),
      publishAll(senders, "inbox", MESSAGES),
    ]);
    assert.ok(sockets > SOCKETS_MAX / 2 && sockets < SOCKETS_MAX, `${sockets}`);
    t.diagnostic(`${sockets} idle clients, a peak of ${limit.peakMib} MiB`);

    await gateway.kill();
    limit.peakMib = 0;
    await gateway.launch();
    await publishAll(await connectAll([...hubs, "chat"]), "room.", HUBS + 1);
    t.diagnostic(`after the crash, a peak of ${limit.peakMib} MiB`);
  }));

/** Sends 2 MB to clients that have stopped reading. `readers` has the functions that make them read on. */
async function sendToStopped(t, gateway, limit, publisher, readers) {
  const idleMib = limit.peakMib;
  const texts = numbers(20).map((number) => `${number}${TEXT}`);
  const message = { type: "sendToGroup", group: "all", dataType: "text" };
  publisher.send(...texts.map((data) => ({ ...message, data })));
  await until("all writes to block", () => {
    assert.equal(publisher.closedWith, undefined);
    return blockedSockets(gateway) >= readers.length;
  });

  // The last one gets small pieces, because the others hold all large ones.
  for (const readOn of [readers.at(-1), readers[0]]) {
    const messages = await readOn(texts.length);
    assert.ok(messages.every(({ data }, index) => data === texts[index]));
  }
  t.diagnostic(
    `${readers.length} clients, ${idleMib} MiB while idle, a peak of ${limit.peakMib} MiB`,
  );
  // A sixteenth of the memory for large pieces, and 8 KiB for each client.
  const growthMaxMib = LIMIT_MIB / 16 + (readers.length * 8) / 1024;
  assert.ok(limit.peakMib - idleMib < growthMaxMib);
}

test("thousands of WebSockets that stop reading take little memory, and miss nothing", (t) =>
  underLimit(t, PATIENT, async (gateway, limit) => {
    const users = new Users(t, gateway);
    const publisher = await users.connect("chat");
    const readers = [];
    await inParallel(numbers(STOPPED_SOCKETS), 32, async () => {
      readers.push(await users.stoppedSocket());
    });
    await sendToStopped(t, gateway, limit, publisher, readers);
  }));

test("thousands of readers of Server-Sent Events are limited by their memory, and may all stop reading", (t) =>
  underLimit(t, PATIENT, async (gateway, limit) => {
    const users = new Users(t, gateway);
    const publisher = await users.connect("chat");
    const readers = [];
    let isFull = false;
    await inParallel(numbers(SOCKETS_MAX), 32, async () => {
      if (isFull) return;
      const reader = await users.stoppedEventStream();
      if (reader) readers.push(reader);
      else isFull = true;
    });
    const count = readers.length;
    assert.ok(count > SOCKETS_MAX / 4 && count < SOCKETS_MAX / 3, `${count}`);
    await sendToStopped(t, gateway, limit, publisher, readers);
  }));
