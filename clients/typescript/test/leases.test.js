/** No job begins under a lease that may have run out. */
import assert from "node:assert/strict";
import { monitorEventLoopDelay } from "node:perf_hooks";
import { test } from "node:test";

import { memoryStore } from "oncewire-client";

import { Link } from "../../../tests/tools/js/link.js";
import { sleep } from "../../../tests/tools/js/waiting.js";
import {
  CONFIG,
  connect,
  Deployment,
  IS_FULL_SIZE,
  next,
  numbers,
  publishAll,
  subscriptionsOf,
  until,
  within,
} from "./support/scene.js";

/** The lease that `create` gives by default. Only a clock that a test advances uses it up. */
const LONG_LEASE_MS = 3_600_000;
/** A job with these settings is dead once its first lease has run out. */
const SHORT_LIVED = { ackWaitSeconds: 2, deliveriesMax: 1 };
/** With the client's timer of 250 ms, no shorter stall adds up to half of a short lease, which the client reports. */
const STALL_MS = 700;
/** A token that outlasts every advance of the clock. */
const claims = { expirationTimeInMinutes: 100_000 };

const jobsOf = (subscription) => subscription[Symbol.asyncIterator]();

const renewalsOf = (client) =>
  client.frames("settle").filter(({ outcome }) => outcome === "renew");

/** Returns a function that advances the wall clock alone, as a machine's sleep does. */
function mockSleep(t) {
  const { now } = Date;
  let sleptMs = 0;
  t.mock.method(Date, "now", () => now() + sleptMs);
  return (ms) => (sleptMs += ms);
}

/** Waits until `count` jobs have run out, and then publishes the job "next", whose lease is long. */
async function publishAfterDeaths(gateway, producer, name, count) {
  const { rest, status } = subscriptionsOf(gateway);
  await until("the deaths", async () => (await status(name)).dead === count);
  await rest("PATCH", name, { ackWaitSeconds: 3_600 });
  await publishAll(producer, name, ["next"]);
}

test("leases", { concurrency: true }, async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = gateways;
  const { create, rest, status } = subscriptionsOf(gateway);
  const producer = await connect(t, gateway);
  const tests = [];
  const add = (name, body) => tests.push(t.test(name, body));

  async function behindLink(t) {
    const link = await Link.start(t, gateway.address);
    return { link, client: await connect(t, link) };
  }

  add(
    "a worker whose link has stalled does not begin a job that another has completed",
    async (t) => {
      const ackWaitSeconds = IS_FULL_SIZE ? 5 : 2;
      const name = await create({
        ordered: true,
        ackWaitSeconds,
        deliveriesMax: 100,
      });
      const { link, client } = await behindLink(t);
      const workers = { A: client, B: await connect(t, gateway) };
      const begun = [];
      for (const [label, worker] of Object.entries(workers)) {
        const handler = ({ data }) => begun.push(`${label}:${data.json}`);
        void worker.work(name, handler, { signal: t.signal });
        await until("the worker", () => worker.frames("ack").length > 0);
      }
      link.set({ isStalled: true });
      const stall = sleep(IS_FULL_SIZE ? 11_000 : 0);
      await publishAll(producer, name, ["placed", "paid"]);
      await until("B's job", async () => (await status(name)).completed > 0);
      await stall;
      link.mend();
      await until("A's delivery", () => client.frames("message").length > 0);
      await until("both", async () => (await status(name)).completed === 2);
      // On an overloaded machine, a job can run twice.
      assert.match(begun.join(), /^(B:placed,)+([AB]:paid,?)+$/);
    },
  );

  add("a job that has waited through a stall does not begin", async (t) => {
    const name = await create(SHORT_LIVED);
    const { link, client } = await behindLink(t);
    const jobs = jobsOf(client.subscribe(name));
    await publishAll(producer, name, ["stale"]);
    await until("the delivery", () => client.frames("message").length > 0);
    link.set({ isStalled: true });
    await publishAfterDeaths(gateway, producer, name, 1);
    const job = next(jobs);
    await sleep(0);
    link.mend();
    assert.equal((await job).data.json, "next");
  });

  add("a job that arrives after its lease is reported", async (t) => {
    const loopDelay = monitorEventLoopDelay();
    loopDelay.enable();
    t.after(() => loopDelay.disable());
    const name = await create(SHORT_LIVED);
    const { link, client } = await behindLink(t);
    const subscription = client.subscribe(name);
    await subscription.ready;
    const job = next(jobsOf(subscription));
    link.down.isStalled = true;
    await publishAll(producer, name, ["late"]);
    await publishAfterDeaths(gateway, producer, name, 1);
    link.mend();
    assert.equal((await job).data.json, "next");
    const [error, ...others] = client.events.error;
    assert.equal(error?.code, "Stale");
    // If the machine has stalled this process, the client may name that as the cause.
    const hasStalled = loopDelay.max / 1e6 > STALL_MS;
    const cause = hasStalled ? /before it began|blocked/ : /before it began/;
    assert.match(error.message, cause);
    assert.match(error.message, /ackWaitSeconds/);
    assert.deepEqual(others, []);
  });

  add("a job that has waited for a slow store does not begin", async (t) => {
    const name = await create(SHORT_LIVED);
    const store = memoryStore();
    let delay;
    const write = async (changes) => {
      await delay;
      await store.write(changes);
    };
    const client = await connect(t, gateway, { store: { ...store, write } });
    const subscription = client.subscribe(name);
    await subscription.ready;
    delay = publishAfterDeaths(gateway, producer, name, 1);
    await publishAll(producer, name, ["stale"]);
    assert.equal((await next(jobsOf(subscription))).data.json, "next");
  });

  add("a running job is cancelled while its link is stalled", async (t) => {
    const name = await create({ ackWaitSeconds: 2, deliveriesMax: 100 });
    const { link, client } = await behindLink(t);
    await publishAll(producer, name, [1]);
    const job = await next(jobsOf(client.subscribe(name)));
    link.set({ isStalled: true });
    await until("the cancellation", () => job.signal.aborted);
    assert.equal(job.signal.reason.code, "Stale");
    link.mend();
  });

  add("renewals go on while their acks wait behind a download", async (t) => {
    const name = await create({ ackWaitSeconds: 6, deliveriesMax: 100 });
    const { link, client } = await behindLink(t);
    await publishAll(producer, name, [1]);
    await next(jobsOf(client.subscribe(name)));
    link.down.isStalled = true;
    const before = renewalsOf(client).length;
    const isDropped = () => client.events.disconnected.length > 0;
    const hasRenewed = () => renewalsOf(client).length >= before + 2;
    await until("two renewals", () => hasRenewed() || isDropped());
    assert.equal(isDropped(), false);
    link.mend();
  });

  add(
    "a worker completes jobs that together take longer to arrive than a lease",
    async (t) => {
      const name = await create({
        ackWaitSeconds: IS_FULL_SIZE ? 30 : 2,
        deliveriesMax: IS_FULL_SIZE ? 2 : 100,
      });
      const text = "x".repeat(IS_FULL_SIZE ? 200_000 : 10_000);
      await publishAll(producer, name, Array(8).fill(text));
      const { link, client } = await behindLink(t);
      link.set({ bytesPerSecond: 20_000 });
      const handler = (job) => client.stream("answers", ["a"], { job });
      void client.work(name, handler, { concurrency: 8, signal: t.signal });
      await until("all", async () => (await status(name)).completed === 8);
    },
  );

  add(
    "a worker takes no jobs while a renewal is late, and then regains its credit",
    async (t) => {
      const name = await create({ ackWaitSeconds: 2, deliveriesMax: 100 });
      const { link, client } = await behindLink(t);
      const jobs = jobsOf(client.subscribe(name, { credit: 3 }));
      await publishAll(producer, name, ["first"]);
      const held = new Set();
      async function take() {
        const job = await next(jobs);
        held.add(job);
        job.signal.onabort = () => {
          held.delete(job);
          job.release({ delaySeconds: 0 }).catch(() => {});
        };
      }
      await take();
      link.down.isStalled = true;
      await publishAll(producer, name, numbers(3));
      await until("the pause", () => client.frames("unsubscribe").length > 0);

      // The application settles nothing until it has a whole batch.
      link.mend();
      while (held.size < 3) await take();
      await Promise.allSettled([...held].map((job) => job.complete()));
    },
  );

  add("a lagging gateway's pong does not let a job begin", async (t) => {
    const options = { toml: CONFIG, hasNatsLinks: true };
    const cluster = await Deployment.start(t, 2, options);
    const [leader, lagging] = cluster.gateways;
    const producer = await connect(t, leader);
    const name = await subscriptionsOf(leader).create({
      ...SHORT_LIVED,
      ackWaitSeconds: 1,
    });
    // It pings a gateway that has been silent for three times as long.
    const client = await connect(t, lagging, { responseTimeoutMs: 400 });
    const subscription = client.subscribe(name);
    await subscription.ready;
    const job = next(jobsOf(subscription));

    // This is longer than the lease. After a stall, the gateway could be declared gone.
    cluster.natsLinks[1].down.delayMs = 1_500;
    const pongs = client.frames("pong").length;
    await publishAll(producer, name, ["stale"]);
    await until("a pong", () => client.frames("pong").length > pongs);
    await publishAfterDeaths(leader, producer, name, 1);
    cluster.natsLinks[1].mend();
    assert.equal((await job).data.json, "next");
    await client.close({ graceSeconds: 0 });
    await producer.close();
  });

  await Promise.all(tests);

  await t.test(
    "after a machine's sleep, a running job is cancelled, and one that was taken away does not begin",
    async (t) => {
      const name = await create();
      const client = await connect(t, gateway, { claims });
      await publishAll(producer, name, ["running", "stale"]);
      const jobs = jobsOf(client.subscribe(name, { credit: 2 }));
      const running = await next(jobs);
      await until("both jobs", () => client.frames("message").length === 2);
      await rest("POST", `${name}/:settle`, {
        delivery: client.frames("message")[1].delivery.id,
        outcome: "complete",
      });
      await publishAll(producer, name, ["next"]);
      mockSleep(t)(LONG_LEASE_MS);
      assert.equal((await next(jobs)).data.json, "next");
      await until("the cancellation", () => running.signal.aborted);
      await running.complete();
    },
  );

  await t.test(
    "a worker stops although a job waits for a renewal that gets no ack",
    async (t) => {
      const name = await create();
      const link = await Link.start(t, gateway.address);
      const options = { claims, responseTimeoutMs: LONG_LEASE_MS };
      const client = await connect(t, link, options);
      const stop = new AbortController();
      const working = client.work(name, assert.fail, { signal: stop.signal });
      await until("the worker", () => client.frames("ack").length > 0);
      mockSleep(t)(LONG_LEASE_MS / 2);
      link.up.isStalled = true;
      await publishAll(producer, name, [1]);
      await until("the renewal", () => renewalsOf(client).length > 0);
      stop.abort();
      await within("the worker's end", working).finally(() => {
        link.mend();
        return client.close();
      });
    },
  );

  for (const [shares, renewals] of [
    [[0], 1],
    [[0.6, 0], 2],
    [[0.6, 0.6, 0.6], 2],
    [[1, 1, 1, 0], 4],
  ]) {
    await t.test(
      `an idle worker's job begins after ${renewals} of renewals that take ${shares.join(", ")} of the lease`,
      async (t) => {
        const name = await create();
        const client = await connect(t, gateway, { claims });
        const subscription = client.subscribe(name);
        await subscription.ready;
        const advance = mockSleep(t);
        advance(LONG_LEASE_MS / 2);
        let sent = 0;
        client.on("frame", ({ frame }) => {
          if (frame.outcome !== "renew") return;
          advance((shares[sent++] ?? 0) * LONG_LEASE_MS);
        });
        const job = next(jobsOf(subscription));
        await publishAll(producer, name, [1]);
        await job;
        // The first ack is that of `subscribe`.
        assert.equal(client.frames("ack").length - 1, renewals);
        await subscription.close();
        await (await job).complete();
      },
    );
  }

  const completions = {
    "its return": () => {},
    "a transaction": (client, job) =>
      client.transaction((one) => one.complete(job)),
    "a stream": (client, job) => client.stream("answers", ["a"], { job }),
  };
  for (const [way, complete] of Object.entries(completions)) {
    await t.test(
      `a busy worker renews nothing, if a handler completes its job by ${way}`,
      async (t) => {
        const name = await create();
        const client = await connect(t, gateway, { claims });
        await publishAll(producer, name, numbers(20));
        const advance = mockSleep(t);
        const stop = new AbortController();
        const handler = (job) => {
          advance(LONG_LEASE_MS / 10);
          if (job.data.json === 20) stop.abort();
          return complete(client, job);
        };
        const working = client.work(name, handler, { signal: stop.signal });
        await within("the worker's end", working);
        assert.deepEqual(renewalsOf(client), []);
      },
    );
  }

  await t.test(
    "a running job outlasts an outage of the gateway that is longer than its lease",
    async (t) => {
      const name = await create();
      const client = await connect(t, gateway, { claims });
      await publishAll(producer, name, [1]);
      const job = await next(jobsOf(client.subscribe(name)));
      await gateway.kill();
      await until("the end", () => client.events.disconnected.length > 0);
      mockSleep(t)(LONG_LEASE_MS);
      await gateway.launch();
      await until("a renewal", () => renewalsOf(client).length >= 1);
      await job.complete();
      assert.equal(job.signal.aborted, false);
    },
  );
});
