/** The gateway refuses an invalid request. That reaches its caller, and the client goes on as if it had not been made. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { memoryStore } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  CONFIG,
  connect,
  next,
  observe,
  PROTOCOLS,
  serviceOf,
  subscriptionsOf,
  until,
  within,
} from "./support/scene.js";

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const subscriptions = subscriptionsOf(gateway);

const TEXT = { text: "x" };
const TOO_LATE = { delaySeconds: 43_201 };

const first = (iterable) => next(iterable[Symbol.asyncIterator]());

/** Checks that the gateway, and not the client, refuses a call, and names `property`. */
async function assertRefused(client, call, property) {
  const refusals = () =>
    client.frames("ack").filter(({ error }) => property.test(error?.message));
  const before = refusals().length;
  await assert.rejects(within("the refusal", call()), {
    code: "BadRequest",
    message: property,
  });
  assert.equal(refusals().length, before + 1);
}

/** Checks that the session has lasted, and that its store has nothing to finish. */
async function assertNothingLeft(t, client, options) {
  await until("the last outcome", () => client.outstanding === 0);
  assert.deepEqual(client.events.disconnected, []);
  await client.suspend();
  const { started } = await connect(t, gateway, options);
  assert.deepEqual(
    [started.resumed, started.pending, started.streams],
    [true, [], []],
  );
}

for (const protocol of PROTOCOLS) {
  describe(`an invalid request in ${protocol}`, () => {
    async function setUp(t, more) {
      const options = { protocol, store: memoryStore(), ...more };
      const client = await connect(t, gateway, options);
      return {
        client,
        refused: (call, property) => assertRefused(client, call, property),
        nothingLeft: () => assertNothingLeft(t, client, options),
      };
    }

    test("a publish fails alone, and its neighbours keep their order", async (t) => {
      const { client, refused, nothingLeft } = await setUp(t);
      const group = `publish-${protocol}`;
      const received = await observe(t, gateway, group);
      for (const [index, [name, options, property]] of [
        [" ", {}, /group/],
        [group, { ttlSeconds: 400 }, /ttl/],
        [group, { ttlSeconds: 2 ** 32 - 1 }, /ttl/],
        [group, { metadata: { "a b": "" }, latest: true }, /metadata/],
      ].entries()) {
        await Promise.all([
          client.publish(group, { json: 2 * index }),
          refused(() => client.publish(name, { json: -1 }, options), property),
          client.publish(group, { json: 2 * index + 1 }),
        ]);
      }
      assert.deepEqual(await received(), [0, 1, 2, 3, 4, 5, 6, 7]);
      await nothingLeft();
    });

    test("an event and a stream's start fail, and the stream's id stays free", async (t) => {
      const { client, refused, nothingLeft } = await setUp(t);
      await refused(() => client.sendEvent("no spaces", TEXT), /event/);
      await refused(() => client.openStream(" ", { id: "one" }), /group/);
      const invalid = { id: "one", ttlSeconds: 301 };
      await refused(() => client.stream("g", ["a"], invalid), /ttl/);
      assert.equal(await client.stream("g", ["a"], { id: "one" }), true);
      await nothingLeft();
    });

    test("a new session does not repeat a join, or its metadata", async (t) => {
      const { client, refused } = await setUp(t);
      await refused(() => client.join(" "), /group/);
      await refused(() => client.leave(" "), /group/);
      await refused(() => client.group("").ready, /group/);
      const room = client.group("room.a", { metadata: { name: "Ann" } });
      await room.ready;
      await refused(() => room.setMetadata({ "a b": "" }), /metadata/);

      await serviceOf(gateway).closeConnection(client.connectionId);
      await until("the rejoin", () => client.rejoined.length > 0);
      await client.publish("g", TEXT);
      assert.deepEqual(client.events.sessionLost[0].groups, ["room.a"]);
      assert.deepEqual(client.events.gap, [
        { group: "room.a", reason: "session" },
      ]);
      // It is the application's. A handle that was never in its group sends none.
      const left = client.frames("leaveGroup").map(({ group }) => group);
      assert.deepEqual(left, [" "]);
      const { metadata } = client.frames("joinGroup").at(-1);
      assert.deepEqual(metadata, { name: "Ann" });
    });

    test("a transaction has no effect, and its input can go into another", async (t) => {
      const { client, refused, nothingLeft } = await setUp(t, {
        acknowledge: "processed",
      });
      const [input, output] = [`in-${protocol}`, `out-${protocol}`];
      const received = await observe(t, gateway, output);
      await client.join(input);
      await client.publish(input, TEXT);
      const message = await first(client.messages());
      const transform = (json, group) =>
        client.transaction((one) => {
          one.publish(output, { json });
          one.publish(group, TEXT);
          one.processed(message);
        });
      await refused(() => transform(1, " "), /group/);
      assert.equal((await transform(2, "g")).duplicate, false);
      assert.deepEqual(await received(), [2]);
      await nothingLeft();
    });

    test("a worker ends, and its subscription stays free", async (t) => {
      const { client, refused, nothingLeft } = await setUp(t);
      const name = await subscriptions.create();
      await refused(() => client.work("no spaces", () => {}), /subscription/);
      const invalid = { worker: "w".repeat(129) };
      await refused(() => first(client.subscribe(name, invalid)), /worker/);
      await within("the worker", client.subscribe(name).ready);
      await nothingLeft();
    });

    test("a handler still has a job whose settlement is refused", async (t) => {
      const { client, refused } = await setUp(t);
      const name = await subscriptions.create();
      await client.publish(name, TEXT);
      void client.work(name, async (job) => {
        await refused(() => job.release(TOO_LATE), /delay/);
        const transact = () =>
          client.transaction((one) => {
            one.publish(" ", TEXT);
            one.deadLetter(job);
          });
        await refused(transact, /group/);
      });
      await until("the completion", async () => {
        assert.deepEqual(client.events.error, []);
        return (await subscriptions.status(name)).completed === 1;
      });
    });

    test("a stream whose source can't release its job fails", async (t) => {
      const { client, refused } = await setUp(t);
      const name = await subscriptions.create();
      await client.publish(name, TEXT);
      const job = await first(client.subscribe(name));
      async function* source() {
        yield "a";
        await job.release(TOO_LATE);
      }
      await refused(() => client.stream("g", source(), { job }), /delay/);
    });

    test("a value that the encoding would change is not sent", async (t) => {
      const { client } = await setUp(t);
      const metadata = { a: "b" };
      for (const call of [
        () => client.publish("\ud800", TEXT),
        () => client.publish(7, TEXT),
        () => client.publish("g", { json: null }, { metadata }),
        () => client.publish("g", TEXT, { ttlSeconds: NaN }),
        () => client.publish("g", TEXT, { ttlSeconds: -1 }),
        () => client.publish("g", TEXT, { ttlSeconds: 0.5 }),
        () => client.publish("g", TEXT, { ttlSeconds: 2 ** 32 + 1 }),
        () => client.publish("g", TEXT, { noEcho: "no" }),
        () => client.publish("g", TEXT, { metadata: { a: 1 } }),
        () => client.transaction((one) => one.publish("\ud800", TEXT)),
        () => client.sendEvent(true, TEXT),
        () => client.join("\ud800"),
        () => client.join("g", { metadata: { a: "\ud800" } }),
        () => client.openStream("g", { idleTimeoutMs: NaN }),
        () => client.subscribe("jobs", { credit: 1.5 }),
      ]) {
        const refusal = { code: "BadRequest" };
        await assert.rejects(async () => call(), refusal, String(call));
      }
      assert.deepEqual(client.frames("ack"), []);
    });
  });
}
