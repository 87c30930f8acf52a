/** `latest` on the wire, and what it means for readers that are slow. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { memoryStore } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import {
  collect,
  CONFIG,
  connect,
  next,
  numbers,
  PROTOCOLS,
  subscriptionsOf,
  until,
  within,
} from "./support/scene.js";

const LATEST = { latest: true };
/** 64 of these values are just above the limit of 64 MiB. */
const PADDING = "x".repeat(1024 * 1024);

const toml = `message_bytes_max = 2000000\n${CONFIG}`;
const gateway = await Gateway.start({ after }, { toml });

const queues = subscriptionsOf(gateway);

const valuesOf = (messages) => messages.map(({ data }) => data.json);

async function cutOff(relay, client) {
  relay.refusal = "reset";
  relay.cut();
  await until("the cut", () => client.status === "reconnecting");
}

for (const protocol of PROTOCOLS) {
  test(`a reader that returns gets only the newest value, and no gap, in ${protocol}`, async (t) => {
    const group = `kept.${protocol}`;
    const relay = await Relay.start(t, [gateway]);
    const reader = await connect(t, relay, { protocol });
    await reader.join(group);
    const messages = collect(reader);
    const handle = reader.group(`${group}.handle`);
    await handle.ready;
    await cutOff(relay, reader);

    const publisher = await connect(t, gateway, { protocol });
    for (const json of numbers(5)) {
      await publisher.publish(handle.name, { json }, LATEST);
      await publisher.publish(group, { json }, LATEST);
    }
    relay.mend();
    await until("the value", () => valuesOf(messages).includes(5));
    const first = await next(handle[Symbol.asyncIterator]());
    assert.deepEqual(valuesOf([...messages, first]), [5, 5]);
    assert.deepEqual([reader.events.gap, handle.gaps], [[], 0]);
  });
}

test("a restored request keeps latest, and a stream refuses it", async (t) => {
  const store = memoryStore();
  const relay = await Relay.start(t, [gateway]);
  const first = await connect(t, relay, { store });
  await cutOff(relay, first);
  first.publish("restored", { json: 1 }, LATEST).catch(() => {});
  await first.suspend();

  const client = await connect(t, gateway, { store });
  await within("the outcome", client.started.pending[0].result);
  await client.publish("restored", { json: 2 }, { latest: false });
  const flags = client.frames("sendToGroup").map(({ latest }) => latest);
  assert.deepEqual(flags, [true, undefined]);
  await assert.rejects(client.openStream("restored", LATEST), TypeError);
  await assert.rejects(client.stream("restored", ["a"], LATEST), TypeError);
});

/** Sends large values, each of which reaches the reader's socket, and then a chat line. */
async function flood(t, reader, group) {
  const publisher = await fill(t, reader, group, 70);
  await publisher.publish(group, { json: { number: "chat" } });
}

async function fill(t, reader, group, count) {
  const publisher = await connect(t, gateway);
  for (const number of numbers(count)) {
    await publisher.publish(group, { json: { number, PADDING } }, LATEST);
    await until("the value", () => reader.frames("message").length >= number);
  }
  return publisher;
}

for (const acknowledge of ["received", "processed"]) {
  test(`a slow loop holds 64 MiB, can publish, and misses only replaced values, with ${acknowledge}`, async (t) => {
    const group = `slow.${acknowledge}`;
    const reader = await connect(t, gateway, { acknowledge });
    await reader.join(group);
    await flood(t, reader, group);

    const seen = [];
    for await (const message of reader.messages()) {
      seen.push(message.data.json.number);
      await within("the ack", reader.publish("replies", { text: "" }));
      await message.processed();
      if (seen.at(-1) === "chat") break;
    }
    assert.deepEqual(seen, [...numbers(64), 70, "chat"]);
    const { error, gap, sessionLost } = reader.events;
    assert.deepEqual([error.length, gap, sessionLost], [1, [], []]);
    assert.match(error[0].message, /64 MiB/);
  });
}

test("handles go on once the loop that has filled the client ends", async (t) => {
  const reader = await connect(t, gateway);
  const chat = reader.group("chat");
  await reader.join("abandoned");
  const loop = reader.messages();
  const taken = loop.next();
  await flood(t, reader, "abandoned");
  await taken;
  await reader.publish("chat", { text: "hello" });
  await loop.return();
  assert.equal((await next(chat[Symbol.asyncIterator]())).data.text, "hello");
  assert.equal(reader.events.error.length, 1);
  await assert.rejects(next(reader.messages()), {
    name: "MessagesDroppedError",
  });
});

test("a leave and a join that overtake ignored messages cause a gap", async (t) => {
  const reader = await connect(t, gateway);
  const publisher = await connect(t, gateway);
  await Promise.all([reader.join("full"), reader.join("left")]);
  await flood(t, reader, "full");
  await publisher.publish("left", { json: "before" });
  await reader.leave("left");
  await publisher.publish("left", { json: "missed" });
  await reader.join("left");
  await publisher.publish("left", { json: "after" });

  const messages = collect(reader);
  await until("the last message", () => valuesOf(messages).includes("after"));
  assert.deepEqual(valuesOf(messages.slice(-2)), ["before", "after"]);
  assert.deepEqual(reader.events.gap, [{ group: "left", reason: "doubt" }]);
});

const PAUSES = [
  { name: "before a job arrives", values: 70, startsLate: false },
  // The loop has taken one value, so the client holds 64.
  { name: "by a job's arrival", values: 65, startsLate: false },
  { name: "before its worker starts", values: 70, startsLate: true },
];

for (const { name, values, startsLate } of PAUSES) {
  test(`a client that is paused ${name} keeps no job, and uses no attempt`, async (t) => {
    const queue = await queues.create({ deliveriesMax: 1 });
    const reader = await connect(t, gateway);
    const group = `busy.${queue}`;
    await reader.join(group);
    const loop = reader.messages();
    void loop.next();
    let worker = startsLate ? undefined : reader.subscribe(queue);
    await worker?.ready;
    const publisher = await fill(t, reader, group, values);
    await publisher.publish(queue, { json: 1 });
    worker ??= reader.subscribe(queue);
    await within("the worker's start", worker.ready);
    await until("the pause", () => reader.events.error.length > 0);

    const other = publisher.subscribe(queue);
    const first = await next(other[Symbol.asyncIterator]());
    await first.complete();
    await other.close();
    await publisher.publish(queue, { json: 2 });

    void (async () => {
      for await (const _ of loop);
    })();
    const second = await next(worker[Symbol.asyncIterator]());
    await second.complete();
    assert.deepEqual(valuesOf([first, second]), [1, 2]);
    assert.deepEqual([first.attempt, second.attempt], [1, 1]);
    assert.equal(reader.events.error.length, 1);
  });
}
