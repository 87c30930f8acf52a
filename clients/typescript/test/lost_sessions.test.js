/** Across lost sessions, a reader gets every message once or is told of a gap, and a store publishes each message once. */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { after, describe, test } from "node:test";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { callRest } from "../../../tests/tools/js/service.js";
import { dataIn, toArray } from "./support/hub.js";
import { Relay } from "./support/relay.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  next,
  numbers,
  PROTOCOLS,
  run,
  serviceOf,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const LOST = { name: "SessionLostError" };
const CONCURRENT = { concurrency: 4 };

const shared = await Gateway.start({ after }, { toml: CONFIG });

const exceptAcks = (frame) => frame.type !== "ack" && frame;
const read = (handle) => collect({ messages: () => handle });
const valuesOf = (messages) => messages.map(({ data }) => data.json);

/** Waits for the last of `expected`, and compares the JSON of all messages. */
async function assertValues(messages, expected) {
  const last = expected.at(-1);
  await until(`the message ${last}`, () => valuesOf(messages).includes(last));
  assert.deepEqual(valuesOf(messages), expected);
}

let groups = 0;

/** A relay, and a group of the test's own. By default, that has history. */
class Scene {
  static async start(t, { prefix = "kept", gateway = shared } = {}) {
    const scene = new Scene();
    scene.t = t;
    scene.gateway = gateway;
    scene.group = `${prefix}.${++groups}`;
    scene.hub = new Hub("chat", gateway.connectionString, {
      retrySeconds: 240,
    });
    scene.relay = await Relay.start(t, [gateway]);
    return scene;
  }

  connect(options) {
    return connect(this.t, this.relay, options);
  }

  async send(...values) {
    for (const json of values) await this.hub.publish(this.group, { json });
  }

  sendTogether(...values) {
    const { group } = this;
    return this.hub.transaction(
      values.map((json) => ({ group, data: { json } })),
    );
  }

  /** Waits until the group's history has `count` messages. */
  kept(count) {
    return until(
      `${count} messages in the history`,
      async () => (await dataIn(this.hub, this.group)).length >= count,
    );
  }

  unplug() {
    this.relay.refusal = "reset";
    this.relay.cut();
  }

  async endSession(connectionId) {
    const service = serviceOf(this.gateway);
    await service.closeConnection(connectionId);
    await until(
      "the end of the session",
      async () => !(await service.connectionExists(connectionId)),
    );
  }

  /** Ends the session behind the client's back, and waits for the next one. */
  async loseSession(client, meanwhile) {
    const { connectionId } = client;
    this.unplug();
    await this.endSession(connectionId);
    await meanwhile?.();
    this.relay.mend();
    await until(
      "the new session",
      () => client.events.connected.at(-1).connectionId !== connectionId,
    );
  }

  /** Stops a client, and ends the session that its store names. */
  async suspendTooLong(client) {
    const { connectionId } = client;
    this.unplug();
    await client.suspend();
    await this.endSession(connectionId);
    this.relay.mend();
  }
}

/** The ways to read a group. Each returns the client, its messages, and a function that counts its gaps. */
const READERS = {
  async "a handle"(scene, options) {
    const client = await scene.connect(options);
    const handle = client.group(scene.group);
    await within("the join", handle.ready);
    return { client, messages: read(handle), gaps: () => handle.gaps };
  },
  async "a join"(scene, options) {
    const client = await scene.connect(options);
    await client.join(scene.group);
    return { client, messages: collect(client), gaps: () => gapsOf(client) };
  },
  async "a token"(scene, options) {
    const claims = { groups: [scene.group], roles: ["webpubsub.sendToGroup"] };
    const client = await scene.connect({ claims, ...options });
    return { client, messages: collect(client), gaps: () => gapsOf(client) };
  },
};

function gapsOf(client) {
  return client.events.gap.length;
}

describe("handles and join()", CONCURRENT, () => {
  const MIXED = { name: "TypeError", message: /either through handles/ };

  test("can read one group in turn, but not at once", async (t) => {
    const scene = await Scene.start(t);
    const { group } = scene;
    const client = await scene.connect();
    const handle = client.group(group);
    await assert.rejects(client.join(group), MIXED);
    await assert.rejects(client.leave(group), MIXED);
    await within("the join", handle.ready);
    await scene.send(0);
    await assertValues(read(handle), [0]);
    handle.close();

    const joining = client.join(group);
    assert.throws(() => client.group(group), MIXED);
    await joining;
    assert.throws(() => client.group(group), MIXED);
    await scene.send(1);
    await assertValues(collect(client), [1]);

    await client.leave(group);
    const later = client.group(group);
    await within("the join", later.ready);
    await scene.send(2);
    await assertValues(read(later), [2]);
  });

  test("leave a token's group to messages()", async (t) => {
    const scene = await Scene.start(t);
    const client = await scene.connect({ claims: { groups: [scene.group] } });
    const handle = client.group(scene.group);
    await within("the join", handle.ready);
    await scene.send(1);
    await assertValues(read(handle), [1]);
    await assertValues(collect(client), [1]);
  });
});

describe("the handshake of a new session", CONCURRENT, () => {
  for (const resets of [1, 2, 3]) {
    test(`brings the token's groups up to date after ${resets} resets`, async (t) => {
      const scene = await Scene.start(t);
      const { client, messages, gaps } = await READERS["a token"](scene);
      await scene.send(1);
      await assertValues(messages, [1]);
      let left = resets;
      client.on("sessionLost", () => {
        scene.relay.hold = ({ socket }) => {
          socket.destroy();
          if (--left === 0) scene.relay.mend();
        };
      });
      await scene.loseSession(client, () => scene.send(2, 3));
      await scene.send(4);
      await assertValues(messages, numbers(4));
      assert.deepEqual([left, gaps()], [0, 0]);
    });
  }

  test("is not refused if history is too short, and says so", async (t) => {
    const scene = await Scene.start(t);
    const getUrl = t.mock.fn(() =>
      urlOf(scene.relay, { groups: [scene.group] }),
    );
    const client = await scene.connect({ getUrl });
    await scene.loseSession(client, () => scene.send(...numbers(25)));
    await assertValues(collect(client), numbers(25).slice(5));
    assert.deepEqual([gapsOf(client), getUrl.mock.callCount()], [1, 2]);
  });
});

describe("a consumer whose session ends while it is down", CONCURRENT, () => {
  const consumerOptions = () => ({
    store: memoryStore(),
    acknowledge: "processed",
  });

  /** Commits a transaction for the first message, and loses its ack. */
  async function transformUnanswered(scene, { client, messages }) {
    const output = `${scene.group}.output`;
    scene.relay.down = exceptAcks;
    const result = client.transaction((transaction) => {
      transaction.publish(output, messages[0].data);
      transaction.processed(messages[0]);
    });
    result.catch(() => {});
    await until(
      "the output",
      async () => (await dataIn(scene.hub, output)).length === 1,
    );
    return { result };
  }

  for (const crash of ["before persistence 10", "after persistence 10"]) {
    test(`gets each order once, if it was killed ${crash}`, async (t) => {
      const scene = await Scene.start(t);
      const root = await temporaryDirectory(t);
      const settings = {
        url: await urlOf(scene.relay),
        directory: path.join(root, "store"),
        ledger: path.join(root, "ledger"),
        group: scene.group,
      };
      let session;
      scene.relay.down = (frame) => {
        session ??= frame.connectionId;
        return frame;
      };
      const first = run(t, "consumer", { ...settings, crash });
      await first.printed("joined");
      await scene.send(...numbers(10));
      await first.crashed();
      await scene.endSession(session);
      await scene.send(...numbers(20).slice(10));

      const second = run(t, "consumer", settings);
      await second.printed("joined");
      await scene.send(...numbers(30).slice(20));
      await second.printed("processed 30");
      const lines = (await readFile(settings.ledger, "utf8")).trim();
      assert.deepEqual(
        lines.split("\n").map((line) => JSON.parse(line).number),
        numbers(30),
      );
      assert.deepEqual(second.lines.slice(0, 3), [
        "session lost",
        "new",
        "joined",
      ]);
    });
  }

  for (const how of ["a join", "a token"]) {
    for (const stop of ["suspend", "close"]) {
      test(`continues behind its watermark in the group of ${how}, after ${stop}()`, async (t) => {
        const scene = await Scene.start(t);
        const options = consumerOptions();
        const first = await READERS[how](scene, options);
        await scene.send(1);
        await scene.sendTogether(2, 3);
        await assertValues(first.messages, numbers(3));
        await first.messages[0].processed();
        const { watermark } = first.messages[1];
        if (stop === "close") await first.client.close();
        else await scene.suspendTooLong(first.client);
        await scene.send(4);

        options.watermark = () => watermark;
        const { messages, gaps } = await READERS[how](scene, options);
        await scene.send(5);
        await assertValues(messages, [3, 4, 5]);
        assert.equal(gaps(), 0);
      });
    }
  }

  for (const how of ["a join", "a token"]) {
    test(`gets a lost session's unprocessed messages in the group of ${how}, if it resumes the next one`, async (t) => {
      const scene = await Scene.start(t);
      const options = consumerOptions();
      const first = await READERS[how](scene, options);
      await scene.send(1, 2, 3);
      await assertValues(first.messages, numbers(3));
      await first.messages[0].processed();
      await scene.loseSession(first.client, () => scene.send(4));
      await assertValues(first.messages, numbers(4));
      await first.client.suspend();

      const { client, messages, gaps } = await READERS[how](scene, options);
      await scene.send(5);
      await assertValues(messages, [2, 3, 4, 5]);
      assert.deepEqual([client.started.resumed, gaps()], [true, 0]);
    });
  }

  for (const how of ["a join", "a token"]) {
    test(`is told of a gap in the group of ${how}, if its watermark is of another store`, async (t) => {
      const scene = await Scene.start(t);
      const first = await READERS[how](scene, consumerOptions());
      await scene.send(1);
      await assertValues(first.messages, [1]);
      const { watermark } = first.messages[0];
      await first.client.close();
      await scene.send(2);

      const options = { ...consumerOptions(), watermark: () => watermark };
      const { client, messages } = await READERS[how](scene, options);
      await scene.send(3);
      await assertValues(messages, [3]);
      assert.deepEqual(client.events.gap, [
        { group: scene.group, reason: "restart" },
      ]);
    });
  }

  for (const [why, prefix, expected] of [
    ["the group has no history", "plain", [26]],
    ["the history is too short", "kept", numbers(26).slice(5)],
  ]) {
    test(`is told of a gap if ${why}`, async (t) => {
      const scene = await Scene.start(t, { prefix });
      const options = consumerOptions();
      const first = await READERS["a join"](scene, options);
      await scene.suspendTooLong(first.client);
      await scene.send(...numbers(25));

      const client = await scene.connect(options);
      const { complete } = await client.join(scene.group);
      await scene.send(26);
      await assertValues(collect(client), expected);
      assert.deepEqual([complete, gapsOf(client)], [false, 1]);
    });
  }

  for (const [where, last] of [
    ["within", "a part"],
    ["within", "a message that has expired"],
    ["before", "a message that has expired"],
  ]) {
    test(`gets no text twice if another group's place is ${where} the stream, and its own at ${last}`, async (t) => {
      const scene = await Scene.start(t);
      const { group, hub } = scene;
      const quiet = `${group}.quiet`;
      const options = consumerOptions();
      options.claims = { groups: [group, quiet], roles: [] };
      const first = await READERS["a token"](scene, options);
      const writer = await connect(t, scene.gateway);
      await writer.join(group);
      const echoes = collect(writer);
      const stream = await writer.openStream(group);
      const textOf = (messages) => messages.map(({ data }) => data.text);
      const write = async (text) => {
        await stream.write({ text });
        await until(`the part ${text}`, () => textOf(echoes).includes(text));
      };
      const processUpTo = async (count) => {
        await until("the messages", () => first.messages.length === count);
        for (const message of first.messages) await message.processed();
      };

      const split = where === "within" ? 2 : 0;
      for (const text of "abcd".slice(0, split)) await write(text);
      await hub.publish(quiet, { json: 1 });
      await processUpTo(split + 1);
      for (const text of "abcd".slice(split)) await write(text);
      await processUpTo(5);
      if (last !== "a part") {
        await hub.publish(group, { json: "typing" }, { ttlSeconds: 15 });
        await processUpTo(6);
        await until(
          "its expiry",
          async () => !(await dataIn(hub, group)).includes("typing"),
        );
      }
      await scene.suspendTooLong(first.client);
      await write("e");

      const { messages, gaps } = await READERS["a token"](scene, options);
      await write("f");
      const text = () => textOf(messages).join("");
      await until("the last part", () => text().endsWith("f"));
      assert.deepEqual([text(), gaps()], ["ef", 0]);
    });
  }

  test("does not get the input of a transaction again that close() has left unanswered", async (t) => {
    const scene = await Scene.start(t);
    const options = consumerOptions();
    const first = await READERS["a join"](scene, options);
    await scene.send(1);
    await assertValues(first.messages, [1]);
    const { result } = await transformUnanswered(scene, first);
    await first.client.close();
    await assert.rejects(result, { name: "ClosedError" });
    scene.relay.mend();

    const { messages } = await READERS["a join"](scene, options);
    await scene.send(2);
    await assertValues(messages, [2]);
  });

  for (const isRestarted of [true, false]) {
    test(`is told of a gap, and does not get the input of a transaction with an unknown outcome again, ${isRestarted ? "after" : "without"} a restart`, async (t) => {
      const scene = await Scene.start(t);
      const options = consumerOptions();
      let { client, messages } = await READERS["a join"](scene, options);
      await scene.send(1, 2);
      await assertValues(messages, [1, 2]);
      let { result } = await transformUnanswered(scene, { client, messages });

      if (isRestarted) {
        await scene.suspendTooLong(client);
        ({ client, messages } = await READERS["a join"](scene, options));
        result = client.started.pending[0].result;
      } else {
        await scene.loseSession(client);
      }
      await assert.rejects(result, LOST);
      await scene.send(3);
      await assertValues(messages, isRestarted ? [2, 3] : [1, 2, 3]);
      assert.equal(gapsOf(client), 1);
    });
  }
});

describe("a reader's own messages with noEcho", CONCURRENT, () => {
  const noEcho = true;

  for (const [how, open] of Object.entries(READERS)) {
    test(`never reach ${how}, also after several losses and lost acks`, async (t) => {
      const scene = await Scene.start(t);
      const { group, relay } = scene;
      const { client, messages, gaps } = await open(scene);
      for (const round of numbers(3)) {
        const stream = await client.openStream(group, { noEcho });
        await stream.write({ text: "own" });
        await stream.end();
        await client.publish(group, { json: "answered" }, { noEcho });
        const count = (await dataIn(scene.hub, group)).length;
        relay.down = exceptAcks;
        const unanswered = [
          client.publish(group, { json: "unanswered" }, { noEcho }),
          client.transaction((transaction) =>
            transaction.publish(group, { json: "committed" }, { noEcho }),
          ),
        ];
        await scene.kept(count + 2);
        await scene.loseSession(client);
        await within("the outcomes", Promise.all(unanswered));
        await until("the rejoin", () => client.rejoined[round - 1]);
      }
      await scene.loseSession(client, () => scene.send(1));
      await assertValues(messages, [1]);
      assert.equal(gaps(), 0);
    });
  }

  test("of an earlier session are left out of a rewind that had not arrived", async (t) => {
    const scene = await Scene.start(t);
    const { client, messages } = await READERS["a handle"](scene);
    scene.relay.down = (frame) => frame.type !== "message" && frame;
    await scene.send(1);
    await client.publish(scene.group, { json: "own" }, { noEcho });
    client.on("sessionLost", () => {
      if (client.events.sessionLost.length > 1) return;
      scene.relay.down = (frame) => frame.type !== "message" && frame;
    });
    await scene.loseSession(client);
    await until("the rejoin", () => client.rejoined.length === 1);
    await scene.loseSession(client, () => scene.send(2));
    await assertValues(messages, [1, 2]);
  });

  test("don't reach a consumer after a restart", async (t) => {
    const scene = await Scene.start(t);
    const options = { store: memoryStore(), acknowledge: "processed" };
    const { client } = await READERS["a join"](scene, options);
    await client.publish(scene.group, { json: "own" }, { noEcho });
    await scene.suspendTooLong(client);
    await scene.send(1);
    const { messages } = await READERS["a join"](scene, options);
    await assertValues(messages, [1]);
  });

  test("reach the same user's other client, and a rewind that the application asks for", async (t) => {
    const scene = await Scene.start(t);
    const options = { claims: { userId: "ann" } };
    const other = await READERS["a handle"](scene, options);
    const client = await connect(t, shared, options);
    await scene.loseSession(other.client, () =>
      client.publish(scene.group, { json: 1 }, { noEcho }),
    );
    await assertValues(other.messages, [1]);
    await assertValues(read(client.group(scene.group, { rewind: 5 })), [1]);
  });
});

describe("a send that history does not keep", CONCURRENT, () => {
  const PARTIAL_SENDS = {
    filter: { filter: "userId eq 'nobody'" },
    excluded: { excludedConnections: ["somebody"] },
  };

  for (const [kind, options] of Object.entries(PARTIAL_SENDS)) {
    for (const [how, open] of Object.entries(READERS)) {
      test(`with ${kind} is a gap for ${how}, but only while its session is lost`, async (t) => {
        const scene = await Scene.start(t);
        const { client, messages, gaps } = await open(scene);
        const group = serviceOf(shared).group(scene.group);
        await scene.loseSession(client, async () => {
          await group.sendToAll({ partial: true }, options);
          await scene.send(1);
        });
        await assertValues(messages, [1]);
        assert.equal(gaps(), 1);
        await scene.loseSession(client, () => scene.send(2));
        await assertValues(messages, [1, 2]);
        assert.equal(gaps(), 1);
      });
    }

    test(`with ${kind} leaves a rewind that the application asks for complete`, async (t) => {
      const scene = await Scene.start(t);
      const path = `chat/groups/${scene.group}/messages`;
      await scene.send(0);
      const { end } = await callRest(shared, "GET", path);
      const group = serviceOf(shared).group(scene.group);
      await group.sendToAll({ partial: true }, options);
      await scene.send(1);
      const handle = (await scene.connect()).group(scene.group, {
        rewind: end,
      });
      assert.equal((await handle.ready).complete, true);
      await assertValues(read(handle), [1]);
      assert.equal(handle.gaps, 0);
    });
  }
});

for (const prefix of ["kept", "plain"]) {
  test(`sessionLost does not list a ${prefix} group that the server had added as continued`, async (t) => {
    const scene = await Scene.start(t, { prefix });
    const [joined, named] = [`${scene.group}.joined`, `${scene.group}.named`];
    const client = await scene.connect({ claims: { groups: [named] } });
    await client.join(joined);
    const service = serviceOf(shared);
    await service.group(scene.group).addConnection(client.connectionId);
    for (const [json, group] of [joined, named, scene.group].entries()) {
      await scene.hub.publish(group, { json });
    }
    await assertValues(collect(client), [0, 1, 2]);
    await scene.loseSession(client);
    const [{ groups }] = client.events.sessionLost;
    assert.deepEqual(groups.sort(), [joined, named]);
  });
}

test("historyAfter continues exactly after a job, also inside a transaction", async (t) => {
  const scene = await Scene.start(t);
  const { group, hub } = scene;
  await hub.putSubscription("positions", [group], { ackWaitSeconds: 3_600 });
  await scene.send(1);
  await scene.sendTogether(2, 3, 4);
  await scene.send(5);
  const client = await scene.connect();
  const jobs = client.subscribe("positions")[Symbol.asyncIterator]();
  for (const number of numbers(5)) {
    const job = await next(jobs);
    const later = await toArray(hub.historyAfter(group, job.position));
    assert.deepEqual(
      [job.data.json, later.map(({ data }) => data)],
      [number, numbers(5).slice(number)],
    );
    await job.complete();
  }
});

describe("a producer's store", CONCURRENT, () => {
  /** Leaves the orders 3 to 6 unanswered. The gateway has executed 3 and 4. */
  async function leaveUnanswered(scene, options) {
    const client = await scene.connect(options);
    const publish = (json) =>
      client.publish(scene.group, { json }, { state: json });
    await Promise.all([1, 2].map(publish));
    scene.relay.down = exceptAcks;
    scene.relay.up = (frame) => !(frame.data > 4) && frame;
    for (const json of [3, 4, 5, 6]) publish(json).catch(() => {});
    await scene.kept(4);
    await until("the orders", () => client.frames("sendToGroup").length >= 6);
    return client;
  }

  const STOPS = {
    "close()": (client) => client.close(),
    async "a denial by getUrl"(client, scene) {
      scene.isDenied = true;
      await scene.hub.revokeTokens(client.userId);
      await until("the stop", () => client.status === "closed");
      scene.isDenied = false;
    },
  };
  for (const [how, stop] of Object.entries(STOPS)) {
    test(`outlasts ${how} while a request with a state is unanswered`, async (t) => {
      const scene = await Scene.start(t);
      const claims = {
        user: scene.group,
        roles: ["webpubsub.sendToGroup"],
        endpoint: scene.relay.endpoint,
      };
      const options = {
        store: memoryStore(),
        getUrl: () => (scene.isDenied ? null : scene.hub.clientUrl(claims)),
      };
      await stop(await leaveUnanswered(scene, options), scene);
      scene.relay.mend();

      const client = await scene.connect(options);
      const { state, pending } = client.started;
      const results = pending.map(({ result }) => result);
      await within("the outcomes", Promise.all(results));
      assert.deepEqual(
        [state, await dataIn(scene.hub, scene.group)],
        [6, numbers(6)],
      );

      await client.close();
      const { started } = await scene.connect(options);
      assert.deepEqual([started.resumed, started.state], [false, 6]);
    });
  }

  test("is not kept by close() if it is the default, which nobody else can open", async (t) => {
    const scene = await Scene.start(t);
    const client = await scene.connect({ store: undefined });
    const { connectionId } = client;
    const closed = assert.rejects(
      client.publish(scene.group, { json: 1 }, { state: 1 }),
    );
    await client.close();
    await closed;
    const service = serviceOf(shared);
    await until(
      "the end of the session",
      async () => !(await service.connectionExists(connectionId)),
    );
  });

  test("is emptied by a start as another user", async (t) => {
    const scene = await Scene.start(t);
    const store = memoryStore();
    const claims = { userId: "ann" };
    await (await leaveUnanswered(scene, { store, claims })).close();
    scene.relay.mend();
    const client = await scene.connect({ store, claims: { userId: "bob" } });
    const { state, pending } = client.started;
    assert.deepEqual([state, pending], [undefined, []]);
    await client.publish(scene.group, { json: 9 });
    assert.deepEqual(await dataIn(scene.hub, scene.group), [1, 2, 3, 4, 9]);
  });

  for (const [count, published] of [
    [32, 6],
    [33, 4],
  ]) {
    test(`has ${published} of 6 orders published after ${count} sessions whose tombstones are not forgotten`, async (t) => {
      const scene = await Scene.start(t);
      const store = memoryStore();
      await scene.suspendTooLong(await leaveUnanswered(scene, { store }));
      const session = JSON.parse((await store.open()).get("session"));
      session.predecessors = numbers(count - 1).map((number) => ({
        connectionId: `lost-${number}`,
        reconnectionToken: "token",
      }));
      await store.write(new Map([["session", JSON.stringify(session)]]));
      await store.close();

      const client = await scene.connect({ store });
      const last = within("the outcome", client.started.pending.at(-1).result);
      if (published === 6) await last;
      else await assert.rejects(last, LOST);
      await client.publish(scene.group, { json: 9 });
      assert.deepEqual(await dataIn(scene.hub, scene.group), [
        ...numbers(published),
        9,
      ]);
    });
  }

  /** A store that adds its content to `copies` after each write. */
  function copiedStore(copies) {
    const store = memoryStore();
    const { write } = store;
    const entries = new Map();
    store.write = (changes) => {
      for (const [key, value] of changes) entries.set(key, value);
      if (entries.get("session")) copies.push(new Map(entries));
      return write(changes);
    };
    return store;
  }

  for (const protocol of PROTOCOLS) {
    test(`publishes nothing twice from a copy after any write, in ${protocol}`, async (t) => {
      const scene = await Scene.start(t);
      const copies = [];
      const client = await scene.connect({
        store: copiedStore(copies),
        protocol,
      });
      const publish = (json) => client.publish(scene.group, { json });
      scene.relay.down = () => undefined;
      const results = [publish(1)];
      await scene.kept(1);
      scene.relay.up = () => undefined;
      results.push(publish(2), publish(3));
      await until("the sends", () => client.frames("sendToGroup").length >= 3);
      await scene.loseSession(client, async () => {
        results.push(publish(4));
        client.on("sessionLost", () => results.push(publish(5)));
      });
      await within("the outcomes", Promise.all(results));
      await client.suspend();

      const outcomes = new Set();
      for (const [index, copy] of copies.entries()) {
        const store = memoryStore();
        await store.write(copy);
        const restored = clientOf(t, scene.relay, { store, protocol });
        const { pending } = await within("the start", restored.start());
        for (const { result } of pending) {
          const outcome = result.then(
            () => "resolved",
            ({ name }) => name,
          );
          outcomes.add(await within("the outcome", outcome));
        }
        await restored.suspend();
        assert.deepEqual(
          await dataIn(scene.hub, scene.group),
          numbers(5),
          `the copy after write ${index}`,
        );
      }
      assert.deepEqual(outcomes, new Set([LOST.name, "resolved"]));
    });
  }
});

for (const isKilled of [false, true]) {
  test(`a forbidden publish never follows a later one, if both acks are lost with the ${isKilled ? "gateway" : "socket"}`, async (t) => {
    const gateway = isKilled
      ? await Gateway.start(t, { disk: true, toml: CONFIG })
      : shared;
    const scene = await Scene.start(t, { gateway });
    const { group, relay } = scene;
    const client = await scene.connect({ claims: { roles: [] } });
    let isRefused = false;
    relay.down = (frame) => {
      isRefused ||= frame.error?.name === "Forbidden";
      return exceptAcks(frame);
    };
    const first = client.publish(group, { json: "first" });
    first.catch(() => {});
    await until("the refusal", () => isRefused);
    await serviceOf(gateway).grantPermission(
      client.connectionId,
      "sendToGroup",
      { targetName: group },
    );
    const second = client.publish(group, { json: "second" });
    await scene.kept(1);

    scene.unplug();
    if (isKilled) {
      await gateway.kill();
      await gateway.launch();
    }
    relay.mend();
    await assert.rejects(within("the outcome", first), { code: "Forbidden" });
    assert.equal((await within("the ack", second)).duplicate, true);
    assert.deepEqual(await dataIn(scene.hub, group), ["second"]);
  });
}
