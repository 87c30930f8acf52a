/**
 * The format of a store. `fixtures/store-N` is a file store of version N, as a
 * client leaves it that is killed while it is offline. Never regenerate one.
 * Released commits write version 5, so every later build must read that.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { cp, readFile } from "node:fs/promises";
import { test } from "node:test";

import {
  fileStore,
  memoryStore,
  StoreError,
  StoreVersionError,
} from "oncewire-client";
import { WebSocketServer } from "ws";

import {
  clientOf,
  connect,
  temporaryDirectory,
  until,
} from "./support/scene.js";

/** What a client sends for `store-5`: its requests, and the job that it held. */
const REQUESTS_OF_5 = [
  '{"type":"sendToGroup","group":"orders","dataType":"json","data":{"order":7},"metadata":{"oncewire-message-id":"order-7"},"ackId":4}',
  '{"type":"sendToGroup","group":"files","dataType":"binary","data":"AQID","ackId":5}',
  '{"type":"sendToGroup","group":"places","dataType":"text","data":"here","ackId":6}',
  '{"type":"sendToGroup","group":"offers","dataType":"text","data":"stale","ttlSeconds":60,"ackId":7,"ageSeconds":60}',
  '{"type":"transaction","messages":[{"group":"orders","dataType":"text","data":"both"}],"settle":[],"ackId":8}',
  '{"type":"event","event":"seen","dataType":"text","data":"event","ackId":9}',
  '{"type":"invoke","target":"event","event":"checkout","invocationId":"call-1","dataType":"text","data":"tea"}',
  '{"type":"joinGroup","group":"news","ackId":10}',
  '{"type":"streamData","streamId":"answer-1","streamSequenceId":2,"dataType":"text","data":"two"}',
  '{"type":"settle","subscription":"tasks","delivery":"6e29dfbcc61296d9.1798777472373007.0.1798777472373009","outcome":"abandon","ackId":1000014}',
];

/** A server that greets and answers pings, and records all else. */
async function startPeer(t) {
  const server = new WebSocketServer({ host: "127.0.0.1", port: 0 });
  await once(server, "listening");
  t.after(() => server.close());
  const peer = {
    getUrl: () => `ws://127.0.0.1:${server.address().port}/client/hubs/chat`,
    queries: [],
    frames: [],
    say: (frame) => peer.socket.send(JSON.stringify(frame)),
  };
  server.on("connection", (socket, { url }) => {
    socket.on("error", () => {});
    const query = new URL(url, "ws://peer").searchParams;
    if (query.get("oncewire_tombstone") === "forget") return socket.close(1008);
    peer.socket = socket;
    peer.queries.push(query);
    socket.on("message", (text) => {
      const frame = JSON.parse(text);
      if (frame.type === "ping") socket.send('{"type":"pong"}');
      else peer.frames.push(frame);
    });
    if (query.has("awps_connection_id")) {
      return peer.say({
        type: "system",
        event: "renewed",
        groups: ["courier.1"],
        named: [],
      });
    }
    peer.say({
      type: "system",
      event: "connected",
      connectionId: "new",
      reconnectionToken: "secret",
      position: "epoch.0",
    });
  });
  return peer;
}

async function copyOfFixture(t, name) {
  const directory = await temporaryDirectory(t);
  const fixture = new URL(`fixtures/${name}`, import.meta.url);
  await cp(fixture, directory, { recursive: true });
  return directory;
}

async function entriesOf(store) {
  const entries = new Map(await store.open());
  await store.close();
  return entries;
}

test("a new store gets the version, and keeps it when its owner changes", async (t) => {
  const { getUrl } = await startPeer(t);
  const store = memoryStore();
  for (const url of [getUrl(), getUrl().replace("chat", "other")]) {
    const client = await connect(t, undefined, { store, getUrl: () => url });
    assert.equal(client.started.resumed, false);
    await client.suspend();
    assert.equal((await entriesOf(store)).get("version"), "6");
  }
});

for (const version of [undefined, "3", "7"]) {
  test(`a store of version ${version} is refused, unlocked and left as it was`, async (t) => {
    const { getUrl, queries } = await startPeer(t);
    const directory = await temporaryDirectory(t);
    const store = fileStore(directory);
    const entries = new Map([
      ["owner", '"somebody else"'],
      ["session", "not JSON"],
      ["request/1", "{}"],
    ]);
    if (version) entries.set("version", version);
    await store.open();
    for (const entry of entries) await store.write(new Map([entry]));
    await store.close();
    const readBytes = () => readFile(`${directory}/session.log`);
    const bytes = await readBytes();

    for (const isClosedAtOnce of [false, true]) {
      const client = clientOf(t, undefined, { store, getUrl });
      const failure = client.start().catch((error) => error);
      // This would forget the session and the requests of a readable store.
      if (isClosedAtOnce) await client.close();
      const error = await failure;
      assert.ok(error instanceof StoreVersionError, error);
      assert.ok(error instanceof StoreError);
      assert.deepEqual(await entriesOf(store), entries);
      assert.deepEqual(await readBytes(), bytes);
    }
    assert.deepEqual(queries, []);
  });
}

test("a store of version 4, which kept its gaps in another field, is refused unchanged", async (t) => {
  const { getUrl, queries } = await startPeer(t);
  const directory = await copyOfFixture(t, "store-4");
  const readBytes = () => readFile(`${directory}/session.log`);
  const bytes = await readBytes();

  const client = clientOf(t, undefined, {
    store: fileStore(directory),
    getUrl,
  });
  await assert.rejects(client.start(), {
    name: "StoreVersionError",
    message: /format 4, and this client reads only 5 and 6/,
  });
  await client.close();
  assert.deepEqual(await readBytes(), bytes);
  assert.deepEqual(queries, []);
});

test("a store of version 5 is resumed", async (t) => {
  // The request with a time to live has expired by then, whatever today's date.
  const now = Date.now;
  const shift = Date.parse("2027-01-02") - now();
  t.mock.method(Date, "now", () => now() + shift);
  const directory = await copyOfFixture(t, "store-5");
  const peer = await startPeer(t);
  const client = await connect(t, undefined, {
    store: fileStore(directory),
    getUrl: peer.getUrl,
    acknowledge: "processed",
    responseTimeoutMs: 600_000,
  });

  const { resumed, state, pending, streams } = client.started;
  assert.deepEqual([resumed, state], [true, { last: 7 }]);
  assert.deepEqual(
    streams.map(({ id, group, nextPart }) => [id, group, nextPart]),
    [["answer-1", "answers", 3]],
  );
  assert.ok(pending.some(({ group }) => group === "offers"));
  const query = Object.fromEntries(peer.queries[0]);
  assert.equal(query.awps_connection_id, "43f46a64e8654bfcb58a4d79b265c714");
  assert.match(query.awps_reconnection_token, /^AfuiMkEkVJDC/);
  assert.equal(query.oncewire_sequence, "3");

  const sent = (type) => peer.frames.filter((frame) => frame.type === type);
  await until("the job's return", () => sent("settle").length > 0);
  const requests = peer.frames.filter(({ type }) => type !== "sequenceAck");
  assert.deepEqual(
    requests,
    REQUESTS_OF_5.map((text) => JSON.parse(text)),
  );

  const gap = await until("the stored gap", () => client.events.gap[0]);
  assert.deepEqual([gap.group, gap.error.code], ["alerts", "Forbidden"]);

  // A new session continues the group from the stored place.
  peer.frames.length = 0;
  peer.say({ type: "system", event: "ended", knownFrom: 2 ** 40 });
  peer.socket.close(1008);
  const rejoin = await until("the rejoin", () =>
    sent("joinGroup").find(({ group }) => group === "courier.1"),
  );
  assert.equal(rejoin.rewind, "6e29dfbcc61296d9.6.0~6e29dfbcc61296d9.6");
  assert.deepEqual(rejoin.metadata, { name: "Ada" });
});
