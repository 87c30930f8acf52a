/** What happens to a publish in the client's own queue: `latest`, and `ttlSeconds`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { memoryStore } from "oncewire-client";

import {
  CONFIG,
  connect,
  Deployment,
  DOWN,
  numbers,
  observe,
  PROTOCOLS,
  serviceOf,
  subscriptionsOf,
  unplug,
  until,
  UP,
  within,
} from "./support/scene.js";

const LATEST = { latest: true };
const SENT = { duplicate: false };
const DROPPED = { duplicate: false, dropped: true };

let groupCount = 0;

/** Moves one of the two clocks, while the other and the timers go on as before. */
function shift(t, clock, seconds) {
  const now = clock.now.bind(clock);
  return t.mock.method(clock, "now", () => now() + seconds * 1_000).mock;
}

/** The seconds that each sent message has left. */
const ttlsOf = (client) =>
  client
    .frames("sendToGroup")
    .map(({ ttlSeconds, ageSeconds = 0 }) => ttlSeconds - ageSeconds);

const outcomes = (calls) =>
  within(
    "the outcomes",
    Promise.all(
      calls.map((call) => call.catch((error) => error.code ?? error.name)),
    ),
  );

async function takeJob(client, queue) {
  await client.publish(queue, { text: "job" });
  const jobs = client.subscribe(queue)[Symbol.asyncIterator]();
  return (await within("the job", jobs.next())).value;
}

test("the client's queue", async (t) => {
  const deployment = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = deployment.gateways;

  async function setUp(t, options) {
    const group = `queue-${++groupCount}`;
    const route = await deployment.route();
    const received = await observe(t, gateway, group);
    const client = await connect(t, route, options);
    const publish = (json, options) => client.publish(group, { json }, options);
    return { group, route, received, client, publish };
  }

  await t.test(
    "of 1,500 values while offline, each group's first and last arrive",
    async (t) => {
      const { route, received, client, publish } = await setUp(t);
      const plug = await unplug(route, client);
      const other = [1, 2].map((json) =>
        client.publish("other", { json }, LATEST),
      );
      const calls = numbers(1_500).map((json) => publish(json, LATEST));
      assert.equal(client.outstanding, 4);
      assert.deepEqual(
        await outcomes(calls.slice(1, -1)),
        Array(1_498).fill(DROPPED),
      );
      await plug();
      assert.deepEqual(
        await outcomes([calls[0], calls.at(-1), ...other]),
        Array(4).fill(SENT),
      );
      assert.deepEqual(await received(), [1, 1_500]);
    },
  );

  for (const maxOutstanding of [1, 100]) {
    await t.test(
      `no publish or transaction overtakes a waiting value, with ${maxOutstanding} places`,
      async (t) => {
        const { group, received, client, publish } = await setUp(t, {
          maxOutstanding,
        });
        const transact = (json) =>
          client.transaction((one) => one.publish(group, { json }));
        await outcomes([publish(1, LATEST), publish(2, LATEST), publish(3)]);
        await outcomes([publish(4, LATEST), publish(5, LATEST), transact(6)]);
        await outcomes([
          publish(7, LATEST),
          publish(8, LATEST),
          publish(9),
          publish(10, LATEST),
        ]);
        assert.deepEqual(await received(), [1, 2, 3, 4, 5, 6, 7, 9, 10]);
      },
    );
  }

  for (const [maxOutstanding, values] of [
    [1, [1, 3]],
    [100, [1, 2, 3]],
  ]) {
    await t.test(
      `a job's result follows its progress, with ${maxOutstanding} places`,
      async (t) => {
        const { group, received, client, publish } = await setUp(t, {
          maxOutstanding,
        });
        const queue = await subscriptionsOf(gateway).create();
        const job = await takeJob(client, queue);
        await outcomes([
          publish(1, LATEST),
          publish(2, LATEST),
          client.transaction((one) => {
            one.publish(group, { json: 3 });
            one.complete(job);
          }),
        ]);
        assert.deepEqual(await received(), values);
      },
    );
  }

  await t.test(
    "a job's result does not wait for values that its own backlog refuses",
    async (t) => {
      const { client } = await setUp(t);
      const queue = await subscriptionsOf(gateway).create({ backlogMax: 1 });
      const job = await takeJob(client, queue);
      client.publish(queue, { json: 1 }, LATEST).catch(() => {});
      const result = client.transaction((one) => {
        one.publish(queue, { json: 2 });
        one.complete(job);
      });
      assert.deepEqual(await outcomes([result]), [SENT]);
    },
  );

  for (const isExecuted of [false, true]) {
    await t.test(
      `a value that ${isExecuted ? "a lost session has executed" : "is sent again in a new session"} still precedes a later publish`,
      async (t) => {
        const { route, received, client, publish } = await setUp(t);
        const direction = isExecuted ? DOWN : UP;
        await route.proxy.stall(direction);
        const results = outcomes([publish(1, LATEST), publish(2)]);
        await until("the value", () =>
          isExecuted ? received.messages.length > 0 : ttlsOf(client).length > 0,
        );
        const plug = await unplug(route, client);
        await serviceOf(gateway).closeConnection(client.connectionId);
        await route.proxy.resume(direction);
        await plug();
        assert.deepEqual(await results, [{ duplicate: isExecuted }, SENT]);
        assert.deepEqual(await received(), [1, 2]);
      },
    );
  }

  await t.test(
    "after a lost session, only the newest value is sent, unless it has expired",
    async (t) => {
      for (const [count, ttlSeconds, results, values] of [
        [1, 300, [SENT], [1]],
        [3, 300, [DROPPED, DROPPED, SENT], [3]],
        [1, 100, [DROPPED], []],
      ]) {
        const { route, received, client, publish } = await setUp(t);
        await route.proxy.stall(UP);
        const calls = numbers(count).map((json) =>
          publish(json, { latest: true, ttlSeconds }),
        );
        await until("the send", () => ttlsOf(client).length === 1);
        const plug = await unplug(route, client);
        await serviceOf(gateway).closeConnection(client.connectionId);
        await route.proxy.resume(UP);
        const clock = shift(t, Date, 100);
        await plug();
        assert.deepEqual(await outcomes(calls), results);
        clock.restore();
        assert.deepEqual(await received(), values);
        assert.deepEqual(client.events.sessionLost[0].unknown, []);
      }
    },
  );

  await t.test(
    "after a lost session, only a publish is advised to rely on its id",
    async (t) => {
      const { route, client } = await setUp(t);
      await route.proxy.stall(UP);
      const call = client.invoke("pay", { text: "" }, { id: "a" });
      const rejected = assert.rejects(call, ({ name, message }) => {
        assert.equal(name, "SessionLostError");
        assert.match(message, /may run again, even with the same id/);
        assert.doesNotMatch(message, /5 minutes/);
        return true;
      });
      await until("the send", () => client.frames("invoke").length === 1);
      const plug = await unplug(route, client);
      await serviceOf(gateway).closeConnection(client.connectionId);
      await route.proxy.resume(UP);
      await plug();
      await within("the rejection", rejected);
    },
  );

  await t.test("latest goes with no id, state or transaction", async (t) => {
    const { group, client, publish } = await setUp(t);
    const calls = [
      publish(1, { latest: true, id: "a" }),
      publish(1, { latest: true, state: 0 }),
      publish(1, { latest: "yes" }),
      client.transaction((one) => one.publish(group, { json: 1 }, LATEST)),
    ];
    assert.deepEqual(await outcomes(calls), Array(4).fill("TypeError"));
    assert.deepEqual(await publish(1, { latest: false, state: 0 }), SENT);
  });

  await t.test(
    "publishes expire while offline, also those that wait for a place",
    async (t) => {
      const { group, route, received, client, publish } = await setUp(t, {
        maxOutstanding: 2,
      });
      const plug = await unplug(route, client);
      const brief = { ttlSeconds: 1 };
      const first = publish(1, brief);
      const exempt = [
        publish(2, { ...brief, state: 2 }),
        client.transaction((one) => one.publish(group, { json: 3 }, brief)),
        publish(4, { ttlSeconds: 0 }),
      ];
      const expiring = [
        first,
        publish(5, brief),
        publish(6, { ...brief, ...LATEST }),
      ];
      assert.deepEqual(await outcomes(expiring), [
        "Expired",
        "Expired",
        DROPPED,
      ]);
      await plug();
      assert.deepEqual(await outcomes(exempt), [SENT, SENT, SENT]);
      assert.deepEqual(ttlsOf(client), [1, 0]);
      assert.equal((await received()).at(-1), 4);
    },
  );

  await t.test(
    "a sleep counts, and a clock that is set back gives no more time",
    async (t) => {
      for (const [wall, monotonic] of [
        [100, 0],
        [-1_000, 100],
      ]) {
        const { route, received, client, publish } = await setUp(t);
        const plug = await unplug(route, client);
        const results = outcomes([
          publish(1, { ttlSeconds: 100 }),
          publish(2, { ttlSeconds: 300 }),
          publish(3),
        ]);
        const clocks = [shift(t, Date, wall), shift(t, performance, monotonic)];
        await plug();
        assert.deepEqual(await results, ["Expired", SENT, SENT]);
        for (const clock of clocks) clock.restore();
        assert.ok(ttlsOf(client)[0] <= 200);
        assert.deepEqual(await received(), [2, 3]);
      }
    },
  );

  await t.test(
    "a part of a second is sent as one, since 0 is no limit",
    async (t) => {
      const { client, publish } = await setUp(t);
      const start = Date.now();
      const clock = t.mock.method(Date, "now", () => start).mock;
      const call = publish(1, { ttlSeconds: 300 });
      clock.mockImplementation(() => start + 299_900);
      await call;
      assert.deepEqual(ttlsOf(client), [1]);
    },
  );

  for (const protocol of PROTOCOLS) {
    await t.test(
      `a late resend of a stored publish is a duplicate, also after a restart, in ${protocol}`,
      async (t) => {
        const options = { protocol, store: memoryStore() };
        const { route, received, client, publish } = await setUp(t, options);
        await route.proxy.stall(DOWN);
        publish(1, { ttlSeconds: 300 }).catch(() => {});
        shift(t, Date, 100);
        await until("the message", () => received.messages.length === 1);
        const plug = await unplug(route, client);
        await client.suspend();
        await route.proxy.resume(DOWN);
        shift(t, Date, 300);
        await plug();
        const next = await connect(t, route, options);
        assert.equal((await next.started.pending[0].result).duplicate, true);
        assert.ok(ttlsOf(client)[0] <= 200);
        assert.deepEqual(ttlsOf(next), [0]);
        assert.deepEqual(await received(), [1]);
      },
    );

    await t.test(
      `a publish that was sent into a tunnel is not delivered after its time, in ${protocol}`,
      async (t) => {
        const { group, route, received, client, publish } = await setUp(t, {
          protocol,
        });
        await route.proxy.stall(UP);
        const brief = { ttlSeconds: 90 };
        const results = outcomes([
          publish(1, brief),
          publish(2, { ttlSeconds: 300 }),
          publish(3, { ...brief, state: 3 }),
          client.transaction((one) => one.publish(group, { json: 4 }, brief)),
          publish(5, { ...brief, ...LATEST }),
        ]);
        await until("the sends", () => ttlsOf(client).length === 4);
        const plug = await unplug(route, client);
        await route.proxy.resume(UP);
        shift(t, Date, 95);
        await plug();
        assert.deepEqual(await results, ["Expired", SENT, SENT, SENT, DROPPED]);
        assert.deepEqual(await received(), [2, 3, 4]);
      },
    );
  }

  await t.test(
    "the time between two clients counts, and the newest value outlasts it",
    async (t) => {
      const options = { store: memoryStore() };
      const { route, received, client, publish } = await setUp(t, options);
      const plug = await unplug(route, client);
      const calls = outcomes([
        publish(1, { ttlSeconds: 100 }),
        publish(2, { ttlSeconds: 100, ...LATEST }),
        publish(3, { ttlSeconds: 300, ...LATEST }),
        publish(4, { ttlSeconds: 300, ...LATEST }),
      ]);
      await client.suspend();
      assert.deepEqual(await calls, [
        "ClosedError",
        "ClosedError",
        DROPPED,
        "ClosedError",
      ]);
      shift(t, Date, 100);
      await plug();
      const next = await connect(t, route, options);
      const results = await outcomes(
        next.started.pending.map(({ result }) => result),
      );
      assert.deepEqual(
        results.map((result) => result.dropped ?? result.duplicate ?? result),
        ["Expired", true, false],
      );
      assert.ok(ttlsOf(next).at(-1) <= 200);
      assert.deepEqual(await received(), [4]);
    },
  );
});
