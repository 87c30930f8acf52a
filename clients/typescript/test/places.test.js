/** Each reader has its own place, and continues exactly there. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { Hub } from "oncewire-client/server";

import { accept, Application } from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { dataIn } from "./support/hub.js";
import { Relay } from "./support/relay.js";
import {
  collect,
  CONFIG,
  connect,
  numbers,
  PROTOCOLS,
  until,
  within,
} from "./support/scene.js";

const JOIN = "webpubsub.joinLeaveGroup";
const SEND = "webpubsub.sendToGroup";

const application = await Application.start("handled");
const toml = `${CONFIG}
[[hubs."small".history]]
groups = "**"
[[hubs."handled".history]]
groups = "**"
[hubs."small"]
outbox_messages_max = 1000
[hubs."limited"]
messages_per_second = 5
${application.toml("handled")}`;
const gateway = await Gateway.start({ after }, { toml });
after(() => application.stop());

let users = 0;

/** A client of a new user behind a relay. A test can change `claims`. */
async function signIn(t, claims, { hubName = "chat", ...options } = {}) {
  const hub = new Hub(hubName, gateway.connectionString, { retrySeconds: 240 });
  const relay = await Relay.start(t, [gateway]);
  const user = `user-${++users}`;
  const getUrl = () =>
    hub.clientUrl({ user, endpoint: relay.endpoint, ...claims });
  const client = await connect(t, undefined, { getUrl, ...options });
  const { rejoined } = client;

  /** Ends the session while the link is down, and mends the link. */
  async function endSession(meanwhile) {
    relay.refusal = "reset";
    relay.cut();
    await hub.request("DELETE", `connections/${client.connectionId}`);
    await meanwhile?.();
    relay.mend();
  }

  /** Also waits until `count` groups have continued. */
  async function loseSession(meanwhile, count = 1) {
    const before = rejoined.length;
    await endSession(meanwhile);
    await until("the rejoins", () => rejoined.length >= before + count);
  }

  const send = (group, json) => hub.publish(group, { json });
  return {
    client,
    hub,
    relay,
    rejoined,
    gaps: client.events.gap,
    send,
    endSession,
    loseSession,
  };
}

const read = (handle) => collect({ messages: () => handle });

/** Waits for the value `last`, and returns all values. */
async function valuesUpTo(last, messages) {
  const values = () => messages.map(({ data }) => data.json ?? data.text);
  await until(`the message ${last}`, () => values().includes(last));
  return values();
}

/** Lets `count` more messages through. */
function passMessages(relay, count) {
  relay.down = (frame) => (frame.type !== "message" || count-- > 0) && frame;
}

/** The ways to read a group. Each returns a scene with the reader's `messages`. */
const READERS = {
  async handle(t, group, options) {
    const scene = await signIn(t, { roles: [JOIN] }, options);
    const handle = scene.client.group(group);
    await within("the join", handle.ready);
    return { ...scene, messages: read(handle) };
  },
  async join(t, group, options) {
    const scene = await signIn(t, { roles: [JOIN] }, options);
    await scene.client.join(group);
    return { ...scene, messages: collect(scene.client) };
  },
  async token(t, group, options) {
    const scene = await signIn(t, { groups: [group] }, options);
    return { ...scene, messages: collect(scene.client) };
  },
};

for (const [way, open] of Object.entries(READERS)) {
  describe(`a reader by ${way}`, { concurrency: true }, () => {
    test("continues within a transaction of six equal messages", async (t) => {
      const group = `kept.equal-${way}`;
      const { hub, relay, messages, ...scene } = await open(t, group);
      passMessages(relay, 2);
      await hub.transaction(Array(6).fill({ group, data: { json: 1 } }));
      await until("two messages", () => messages.length === 2);
      await scene.loseSession();
      await scene.send(group, 2);
      assert.deepEqual(await valuesUpTo(2, messages), [1, 1, 1, 1, 1, 1, 2]);
      const first = messages[0].position.replace(/\.0$/, "");
      assert.deepEqual(
        messages.slice(0, 6).map(({ position }) => position),
        [0, 1, 2, 3, 4, 5].map((part) => `${first}.${part}`),
      );
      assert.deepEqual(scene.gaps, []);
    });

    test("continues within a stream whose text is too long for one message", async (t) => {
      const group = `kept.stream-${way}`;
      const { relay, messages, ...scene } = await open(t, group);
      const writer = await connect(t, gateway);
      const stream = await writer.openStream(group);
      const parts = [..."abcdefgh"].map((letter) => letter.repeat(300_000));
      passMessages(relay, 2);
      for (const text of parts) await stream.write({ text });
      await stream.end();
      await until("two parts", () => messages.length === 2);
      await scene.endSession();
      passMessages(relay, 1);
      await until("a joined message", () => messages.length === 3);
      await scene.loseSession();
      await until("the end", () => messages.at(-1).stream.endOfStream);
      const text = messages.map(({ data }) => data.text).join("");
      assert.ok(text === parts.join(""), `${text.length} characters`);
      assert.equal(scene.client.frames("message").length, messages.length);
      assert.deepEqual(scene.gaps, []);
    });

    test("has no gap if only its last message has left the history", async (t) => {
      const group = `kept.aged-${way}`;
      const { hub, messages, send, ...scene } = await open(t, group);
      await send(group, 0);
      await valuesUpTo(0, messages);
      // History keeps 20.
      await scene.loseSession(async () => {
        for (const json of numbers(20)) await send(group, json);
      });
      assert.deepEqual(await dataIn(hub, group), numbers(20));
      assert.deepEqual(await valuesUpTo(20, messages), [0, ...numbers(20)]);
      assert.deepEqual(scene.gaps, []);
    });

    test("joins again under a new ack id if its continuation's ack is lost", async (t) => {
      const group = `kept.unanswered-${way}`;
      const { client, relay, messages, send, ...scene } = await open(t, group);
      await scene.endSession(() => send(group, 1));
      relay.down = (frame) => frame.type !== "ack" && frame;
      await until("the rewind", () => client.frames("message").length > 0);
      await send(group, 2);
      relay.cut();
      relay.mend();
      await send(group, 3);
      assert.deepEqual(await valuesUpTo(3, messages), [1, 2, 3]);
      assert.deepEqual(scene.gaps, []);
      const joins = client.frames("joinGroup").filter(({ rewind }) => rewind);
      assert.notEqual(joins.at(-1).ackId, joins[0].ackId);
    });
  });
}

for (const protocol of PROTOCOLS) {
  test(`a message's position is the rewind for the rest of its transaction, in ${protocol}`, async (t) => {
    const group = `kept.position-${protocol}`;
    const scene = await READERS.handle(t, group, { protocol });
    await scene.hub.transaction(
      numbers(4).map((json) => ({ group, data: { json } })),
    );
    await valuesUpTo(4, scene.messages);
    const rewind = scene.messages[1].position;
    const rest = read(scene.client.group(group, { rewind }));
    assert.deepEqual(await valuesUpTo(4, rest), [3, 4]);
  });

  test(`a connect handler's groups are continued, also one that a renewal has named, in ${protocol}`, async (t) => {
    const groups = [`first-${protocol}`, `later-${protocol}`];
    const name = (groups) =>
      application.answer("handled", "connect", accept({ groups }));
    name(groups.slice(0, 1));
    const options = { hubName: "handled", protocol };
    const { client, hub, send, ...scene } = await signIn(t, {}, options);
    const messages = collect(client);
    await send(groups[1], "too early");
    name(groups);
    await hub.revokeTokens(client.userId);
    await until("the new group's place", () => client.frames("ack")[0]);
    await scene.loseSession(async () => {
      await send(groups[0], 1);
      await send(groups[1], 2);
    }, 2);
    assert.deepEqual(await valuesUpTo(2, messages), [1, 2]);
    assert.deepEqual(scene.gaps, []);
  });
}

test("a gap in one of a token's groups is none in the others", async (t) => {
  const groups = ["kept.flooded", "kept.spared"];
  const { client, send, ...scene } = await signIn(t, { groups });
  const messages = collect(client);
  await scene.loseSession(async () => {
    for (const json of numbers(21)) await send(groups[0], json);
    await send(groups[1], "spared");
  }, 2);
  await valuesUpTo("spared", messages);
  assert.deepEqual(scene.gaps, [{ group: groups[0], reason: "session" }]);
});

test("100 groups of a token that have missed more than an outbox holds have gaps, and the session lasts", async (t) => {
  const groups = numbers(100).map((number) => `g${number}`);
  const options = { hubName: "small" };
  const { client, hub, ...scene } = await signIn(t, { groups }, options);
  const messages = collect(client);
  const sendToAll = (json) =>
    hub.transaction(groups.map((group) => ({ group, data: { json } })));
  await scene.loseSession(async () => {
    for (const json of numbers(30)) await sendToAll(json);
  }, 100);
  await sendToAll(31);
  await until(
    "the last messages",
    () => messages.filter(({ data }) => data.json === 31).length === 100,
  );

  assert.equal(client.events.sessionLost.length, 1);
  const withGaps = new Set(scene.gaps.map(({ group }) => group));
  for (const group of groups) {
    const values = messages
      .filter((message) => message.group === group)
      .map(({ data }) => data.json);
    assert.deepEqual(values, numbers(31).slice(-values.length));
    assert.equal(withGaps.has(group), values.length < 31, group);
  }
  assert.ok(withGaps.size > 0 && withGaps.size < groups.length);
});

test("a live message of a group that has yet to continue holds up no other message", async (t) => {
  const group = "kept.slow";
  const scene = await signIn(t, { groups: [group] });
  const { client, hub, relay, send } = scene;
  const messages = collect(client);
  let join;
  await scene.endSession();
  relay.up = (frame) => {
    if (frame.type !== "joinGroup") return frame;
    join = frame;
  };
  await until("the continuation", () => join);
  await send(group, 1);
  await hub.request("POST", `connections/${client.connectionId}/:send`, 2);
  assert.deepEqual(await valuesUpTo(2, messages), [2]);

  relay.mend();
  relay.cut();
  await send(group, 3);
  assert.deepEqual(await valuesUpTo(3, messages), [2, 1, 3]);
  assert.deepEqual(scene.gaps, []);
});

test("100 groups of a token continue under a rate limit in one session, and before a later publish", async (t) => {
  const groups = numbers(100).map((number) => `g${number}`);
  const claims = { groups, roles: [SEND] };
  const { client, ...scene } = await signIn(t, claims, { hubName: "limited" });
  const { sessionLost } = client.events;
  await scene.endSession();
  await until("the loss", () => sessionLost.length > 0);
  const published = client.publish("other", { json: 1 });
  const lost = new Promise((resolve) => client.on("sessionLost", resolve));
  await within("the publish", Promise.race([published, lost]));
  assert.deepEqual([sessionLost.length, scene.rejoined.length], [1, 100]);
});

test("a handle without the role to join continues a token's group before its first message", async (t) => {
  const group = "kept.roleless";
  const { client, send, ...scene } = await signIn(t, { groups: [group] });
  await send(group, "too early");
  await valuesUpTo("too early", collect(client));
  const handle = client.group(group);
  await within("the join", handle.ready);
  await scene.loseSession(() => send(group, 1));
  assert.deepEqual([await valuesUpTo(1, read(handle)), handle.gaps], [[1], 0]);
});

test("another handle's rewind does not bring a reader its own noEcho message, also if its ack is lost", async (t) => {
  const group = "kept.unechoed";
  const { client, relay, send } = await signIn(t, { roles: [JOIN, SEND] });
  const first = read(client.group(group));
  await client.publish(group, { json: "own" }, { noEcho: true });
  const lost = [];
  relay.down = (frame) => void lost.push(frame.type);
  const second = read(client.group(group, { rewind: 5 }));
  await until("the rewind", () => lost.includes("message"));
  relay.cut();
  relay.mend();
  await send(group, 1);
  assert.deepEqual(await valuesUpTo(1, second), ["own", 1]);
  assert.deepEqual(await valuesUpTo(1, first), [1]);
});

test("a group that a token names while its last handle leaves it still reaches messages()", async (t) => {
  const group = "kept.leaving";
  const claims = { roles: [JOIN] };
  const { client, relay, send, ...scene } = await signIn(t, claims);
  const messages = collect(client);
  const handle = client.group(group);
  await within("the join", handle.ready);
  relay.up = () => undefined;
  handle.close();
  await until("the leave", () => client.frames("leaveGroup").length > 0);
  claims.groups = [group];
  await scene.endSession();
  const hasRejoined = () =>
    client.frames("joinGroup").some(({ rewind }) => rewind) &&
    client.outstanding === 0;
  await until("the rejoin", hasRejoined);
  await send(group, 1);
  assert.deepEqual(await valuesUpTo(1, messages), [1]);
});

test("a join's rewind replaces, with a gap, a rejoin that was refused for now", async (t) => {
  const group = "kept.overtaken";
  const { client, relay, send, messages, ...scene } = await READERS.join(
    t,
    group,
  );
  await send(group, 1);
  await valuesUpTo(1, messages);
  await scene.endSession();
  const rejoins = new Set();
  relay.up = (frame) => {
    if (!frame.rewind?.includes("~")) return frame;
    rejoins.add(frame.ackId);
    // The relay needs an ack to replace, from a request that has no effect.
    return { type: "leaveGroup", group: "other", ackId: frame.ackId + 1000 };
  };
  relay.down = (frame) => {
    const ackId = frame.ackId - 1000;
    if (!rejoins.has(ackId)) return frame;
    const error = { name: "InternalServerError", message: "try again" };
    return { type: "ack", ackId, success: false, error };
  };
  await until("the rejoin", () => rejoins.size > 0);
  await within("the join", client.join(group, { rewind: 5 }));
  relay.up = (frame) => frame;
  await until("the rejoin's outcome", () => scene.rejoined.length > 0);
  await send(group, 2);
  assert.deepEqual(await valuesUpTo(2, messages), [1, 1, 2]);
  assert.deepEqual(scene.gaps, [{ group, reason: "session" }]);
});
