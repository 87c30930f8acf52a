/** Group handles, several readers, and the stream reader. What needs a page is in tests/browser/test/client_in_page.test.js. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { memoryStore, StreamReader } from "oncewire-client";

import { fetchRest } from "../../../tests/sdk/js/support/service.js";
import { clientOf, collect, CONFIG, connect, Deployment, DOWN, next, numbers, PROTOCOLS, publishAll, serviceOf, unplug, until, within } from "./support/scene.js";

const read = (handle) => collect({ messages: () => handle });

/** Waits for the last of `expected`, and compares the JSON of all messages. */
async function assertValues(messages, expected) {
  await until(`the message ${expected.at(-1)}`, () => messages.at(-1)?.data.json === expected.at(-1));
  assert.deepEqual(messages.map(({ data }) => data.json), expected);
}

test("group handles", async (t) => {
  const toml = `${CONFIG}\n[[hubs."chat".history]]\ngroups = "long.**"\nmessages_max = 2000`;
  const deployment = await Deployment.start(t, 1, { toml });
  const [gateway] = deployment.gateways;
  const producer = await connect(t, gateway);

  async function loseSession(route, client, meanwhile) {
    const [plug, before] = [await unplug(route, client), client.events.rejoined.length];
    await serviceOf(gateway).closeConnection(client.connectionId);
    await meanwhile();
    await plug();
    await until("the rejoin", () => client.events.rejoined.length > before);
  }

  for (const protocol of PROTOCOLS) {
    await t.test(`each handle gets its own rewind, also if the ack is lost, and continues in a new session, in ${protocol}`, async (t) => {
      const [route, group] = [await deployment.route(), `kept.own-${protocol}`];
      const client = clientOf(t, route, { protocol });
      await publishAll(producer, group, numbers(3));
      const early = read(client.group(group, { rewind: "1" }));
      await client.start();
      await assertValues(early, [3]);
      await client.join(group);
      const joined = collect(client);

      await route.proxy.stall(DOWN);
      await publishAll(producer, group, [4]);
      const late = client.group(group, { rewind: "3" });
      await until("the join", () => client.frames("joinGroup").length === 3);
      const plug = await unplug(route, client);
      await publishAll(producer, group, [5]);
      await route.proxy.resume(DOWN);
      await plug();
      await late.ready;
      await loseSession(route, client, () => publishAll(producer, group, [6]));
      await publishAll(producer, group, [7]);
      await assertValues(early, [3, 4, 5, 6, 7]);
      await assertValues(joined, [4, 5, 6, 7]);
      const messages = read(late);
      await until("the late handle's messages", () => messages.at(-1)?.data.json === 7);
      // The gateway may have got the join before or after the cut.
      assert.match(messages.map(({ data }) => data.json).join(""), /^2?34567$/);
      assert.deepEqual([late.complete, client.events.rejoined], [true, [{ group, complete: true }]]);
      const { body } = await fetchRest(gateway, "GET", `chat/groups/${group}/messages?last=1&before=${early[0].position}`);
      assert.deepEqual(body.value.map(({ data }) => data), [2]);
    });
  }

  await t.test("a handle that replaces another gets rewind_on_join, or its own rewind without leaving", async (t) => {
    const [client, group] = [await connect(t, gateway), "lobby.replaced"];
    await publishAll(producer, group, numbers(2));
    let handle = client.group(group);
    for (const [options, expected, leaves] of [[{ rewind: "1" }, [2], 0], [{}, [1, 2], 1]]) {
      await handle.ready;
      handle.close();
      handle = client.group(group, options);
      await assertValues(read(handle), expected);
      assert.equal(client.frames("leaveGroup").length, leaves);
    }
  });

  await t.test("a gap of more than 1,000 messages is filled, and one beyond the history is reported", async (t) => {
    const route = await deployment.route();
    const client = await connect(t, route);
    const [long, short] = [client.group("long.gap"), client.group("kept.gap")];
    await Promise.all([long.ready, short.ready]);
    await loseSession(route, client, () => Promise.all([publishAll(producer, long.name, numbers(1_100)), publishAll(producer, short.name, numbers(30))]));
    await assertValues(read(long), numbers(1_100));
    await assertValues(read(short), numbers(30).slice(10));
    assert.deepEqual([long.complete, short.complete], [true, false]);
  });

  await t.test("a stream's text continues across lost sessions, also in a group that only the token allows", async (t) => {
    for (const claims of [{}, { groups: ["kept.text"], roles: [] }]) {
      const route = await deployment.route();
      const client = await connect(t, route, { claims });
      const handle = client.group("kept.text");
      await handle.ready;
      const [states, stream] = [read(handle.streams()), await producer.openStream(handle.name)];
      for (const [before, during] of ["ab", "cd", "ef"]) {
        await stream.write({ text: before });
        await until("the part", () => states.at(-1)?.text.endsWith(before));
        await loseSession(route, client, () => stream.write({ text: during }));
      }
      await stream.end();
      await until("the end", () => states.at(-1).status === "complete");
      const { text, truncated, attempt } = states.at(-1);
      assert.deepEqual([text, truncated, attempt, handle.complete], ["abcdef", false, 1, true]);
    }
  });

  await t.test("metadata reaches all watchers, and survives a lost session", async (t) => {
    const [route, group] = [await deployment.route(), "room.state"];
    const client = await connect(t, route);
    const handle = client.group(group, { metadata: { name: "Ada" } });
    const first = await client.watch(group);
    await until("the name", () => first.members[0]?.metadata.name === "Ada");
    let members;
    await client.watch(group, (presence) => (members = presence.members));
    assert.equal(members, first.members);
    await handle.setMetadata({ name: "Bob" });
    await loseSession(route, client, () => {});
    await until("the new session", () => members[0]?.connectionId === client.connectionId);
    assert.deepEqual(members.map(({ metadata }) => metadata), [{ name: "Bob" }]);
  });

  await t.test("a refusal ends the iteration, and misuse is an error", async (t) => {
    const client = await connect(t, gateway, { claims: { roles: [] } });
    const handle = client.group("forbidden");
    await assert.rejects(next(handle[Symbol.asyncIterator]()), { code: "Forbidden" });
    assert.throws(() => handle.streams(), /one iteration/);
    assert.throws(() => client.group(""), { code: "BadRequest" });
    assert.throws(() => clientOf(t, gateway, { acknowledge: "processed" }).group("g"), TypeError);
    await client.close();
    await assert.rejects(client.group("late").ready, { name: "ClosedError" });
  });

  await t.test("every iteration of messages() gets every message", async (t) => {
    const client = await connect(t, gateway);
    await client.join("shared");
    await publishAll(client, "shared", numbers(10));
    const readers = [collect(client), collect(client)];
    await publishAll(client, "shared", numbers(20).slice(10));
    for (const messages of readers) await assertValues(messages, numbers(20));
  });

  await t.test("a store's session is not resumed for another hub", async (t) => {
    const store = memoryStore();
    await (await connect(t, gateway, { store })).suspend();
    const getUrl = () => `${gateway.endpoint}/client/hubs/other?access_token=wrong`;
    await assert.rejects(within("the start", clientOf(t, gateway, { store, getUrl }).start()), { name: "HandshakeError" });
  });
});

test("the stream reader starts anew at part 1, and reports missing parts", () => {
  const reader = new StreamReader();
  const part = (streamSequenceId, text, more) => {
    const state = reader.read({ group: "g", data: { text }, metadata: {}, stream: { streamId: "s", streamSequenceId, ...more } });
    return state && [state.attempt, state.text, state.truncated, state.error?.name ?? state.status];
  };
  assert.deepEqual(part(7, "g"), [1, "g", true, "open"]);
  assert.deepEqual(part(1, "ab", { parts: 2 }), [2, "ab", false, "open"]);
  assert.deepEqual(part(2, "b"), undefined);
  assert.deepEqual(part(3, "", { endOfStream: true, error: { name: "Stale" } }), [2, "ab", false, "Stale"]);
  assert.deepEqual(part(1, "x"), [3, "x", false, "open"]);
  assert.deepEqual(part(3, "", { endOfStream: true }), [3, "x", true, "complete"]);
});

test("the stream reader remembers 1,000 streams and 32 Mi characters", () => {
  const reader = new StreamReader();
  const isTruncated = (id, streamSequenceId, text = "") => reader.read({ data: { text }, stream: { streamId: `${id}`, streamSequenceId } }).truncated;
  for (const id of numbers(1_001)) isTruncated(id, 1);
  assert.deepEqual([isTruncated(2, 2), isTruncated(1, 2)], [false, true]);
  isTruncated("large", 1, "x".repeat(32 * 1024 * 1024));
  assert.deepEqual([isTruncated("large", 2, "x"), isTruncated("large", 3)], [false, true]);
});
