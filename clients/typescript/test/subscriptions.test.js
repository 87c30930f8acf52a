/** Workers on durable subscriptions. */
import assert from "node:assert/strict";
import path from "node:path";

import { memoryStore, OutstandingLimitError } from "oncewire-client";

import { callRest } from "../../../tests/tools/js/service.js";
import {
  connect,
  DOWN,
  IS_FULL_SIZE,
  next,
  numbers,
  observe,
  onEachDeployment,
  PROTOCOLS,
  publishAll,
  run,
  subscriptionsOf,
} from "./support/scene.js";
import {
  temporaryDirectory,
  unplug,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const KILLS = IS_FULL_SIZE ? 20 : 2;

onEachDeployment("subscriptions", async (t, deployment) => {
  const [first, last] = [deployment.gateways[0], deployment.gateways.at(-1)];
  const producer = await connect(t, first);
  const { create, rest, status, messages } = subscriptionsOf(first);

  const jobsOf = (client, name, options) =>
    client.subscribe(name, options)[Symbol.asyncIterator]();

  /** Ends a lease behind its worker's back. */
  function takeAway(client, name) {
    const { delivery } = client.frames("message").at(-1);
    return rest("POST", `${name}/:settle`, {
      delivery: delivery.id,
      outcome: "abandon",
      delaySeconds: 0,
    });
  }

  for (const protocol of PROTOCOLS) {
    await t.test(
      `a rewind from a job's position gives the later messages, in ${protocol}`,
      async (t) => {
        const group = `kept.position-${protocol}`;
        const name = await create({ groups: [group] });
        await producer.transaction((transaction) =>
          numbers(3).forEach((json) => transaction.publish(group, { json })),
        );
        await publishAll(producer, group, [4]);
        const client = await connect(t, last, { protocol });
        const jobs = jobsOf(client, name, { credit: 2 });
        const [, { data, position }] = [await next(jobs), await next(jobs)];
        assert.equal(data.json, 2);
        const later = client.group(group, { rewind: position });
        const reader = later[Symbol.asyncIterator]();
        assert.equal((await next(reader)).data.json, 3);
        assert.equal((await next(reader)).data.json, 4);
      },
    );

    await t.test(
      `each outcome, and a completion in a transaction, in ${protocol}`,
      async (t) => {
        const name = await create({ outstandingMax: 1 });
        const [outputs, client] = [
          await observe(t, first, `${name}-output`),
          await connect(t, last, { protocol }),
        ];
        await publishAll(producer, name, numbers(3));
        const jobs = jobsOf(client, name, { worker: "host-7" });
        const abandoned = await next(jobs);
        assert.deepEqual(
          (await messages(name, "leased")).map(({ worker }) => worker),
          ["host-7"],
        );
        await abandoned.abandon({
          delaySeconds: 0,
          reason: new Error("no disk"),
        });
        assert.equal(client.frames("settle").at(-1).reason, "Error: no disk");
        const again = await next(jobs);
        assert.deepEqual(
          [again.data.json, again.attempt, again.key, again.group],
          [1, 2, abandoned.key, name],
        );
        await assert.rejects(abandoned.complete(), { code: "Stale" });
        await again.complete();
        const bad = await next(jobs);
        // The limit of 1,024 bytes falls inside a character.
        await client.transaction((transaction) =>
          transaction.deadLetter(bad, { reason: `a${"😀".repeat(300)}` }),
        );
        const job = await next(jobs);
        await client.transaction((transaction) => [
          transaction.publish(`${name}-output`, job.data),
          transaction.complete(job),
        ]);
        assert.deepEqual([await outputs(), job.signal.aborted], [[3], false]);
        assert.deepEqual(
          (await messages(name, "dead")).map(({ data, reason }) => [
            data,
            reason,
          ]),
          [[2, `a${"😀".repeat(255)}`]],
        );
        await jobs.return();
        assert.equal((await status(name)).completed, 2);
      },
    );

    await t.test(
      `the loop throws when its subscription is deleted and created again, in ${protocol}`,
      async (t) => {
        const [name, client] = [
          await create(),
          await connect(t, last, { protocol }),
        ];
        await publishAll(producer, name, [1, 2]);
        const jobs = jobsOf(client, name, { credit: 2 });
        const held = await next(jobs);
        await rest("POST", `${name}/:deleteSubscription`);
        await rest("PUT", name, { groups: [name] });
        await publishAll(producer, name, [3]);
        await until("the cancellation", () => held.signal.aborted);
        await assert.rejects(next(jobs), {
          name: "RefusedError",
          code: "NotFound",
        });
        assert.equal(client.frames("subscribe").length, 1);
        const job = await next(jobsOf(client, name));
        assert.deepEqual([job.data.json, job.attempt], [3, 1]);
        await job.deadLetter({ reason: "unwanted" });
        assert.deepEqual(
          (await messages(name, "dead")).map(({ reason }) => reason),
          ["unwanted"],
        );
      },
    );
  }

  await t.test(
    "a worker that never reads messages acknowledges its jobs, and a late reader misses nothing in silence",
    async (t) => {
      const [name, store] = [await create(), memoryStore()];
      const worker = await connect(t, last, {
        store,
        claims: { groups: [`${name}-news`] },
      });
      const jobs = jobsOf(worker, name);
      await publishAll(producer, `${name}-news`, [1]);
      for (const _ of numbers(2)) {
        await producer.publish(name, { text: "x".repeat(600_000) });
        await (await next(jobs)).complete();
      }
      const { sequenceId } = worker.frames("message").at(-1);
      await until(
        "the ack of the last job",
        () => worker.frames("sequenceAck").at(-1)?.sequenceId === sequenceId,
      );
      assert.equal((await next(worker.messages())).data.json, 1);
      await worker.suspend();

      const second = await connect(t, last, { store });
      const secondJobs = jobsOf(second, name);
      await publishAll(producer, `${name}-news`, [2]);
      for (const _ of numbers(2)) {
        await producer.publish(name, { text: "x".repeat(600_000) });
        await (await next(secondJobs)).complete();
      }
      await second.suspend();
      const third = await connect(t, last, { store });
      await assert.rejects(next(third.messages()), {
        name: "MessagesDroppedError",
      });
      await publishAll(producer, `${name}-news`, [3]);
      assert.equal((await next(third.messages())).data.json, 3);
    },
  );

  if (deployment.gateways.length === 1) {
    await t.test(
      "a worker outlives more unread messages than an outbox holds, and its first read says so",
      async (t) => {
        const name = await create();
        const worker = await connect(t, last, {
          protocol: "protobuf",
          claims: { groups: [`${name}-news`] },
        });
        const jobs = jobsOf(worker, name);
        const sender = await connect(t, first, { protocol: "protobuf" });
        for (const number of numbers(36))
          await sender.publish(`${name}-news`, {
            binary: new Uint8Array(1_000_000).fill(number),
          });
        await publishAll(producer, name, [1]);
        await (await next(jobs)).complete();
        assert.deepEqual(worker.events.sessionLost, []);
        await assert.rejects(next(worker.messages()), {
          name: "MessagesDroppedError",
        });
        assert.equal((await next(worker.messages())).data.binary[0], 35);
      },
    );
  }

  await t.test("the loop of a fenced worker throws", async (t) => {
    const fence = async () =>
      (await callRest(first, "POST", "chat/producers/worker/:fence")).producer;
    const roles = ["oncewire.subscribe", `oncewire.producer.${await fence()}`];
    const [name, client] = [
      await create(),
      await connect(t, last, { claims: { roles } }),
    ];
    await publishAll(producer, name, [1]);
    const jobs = jobsOf(client, name);
    const held = await next(jobs);
    await fence();
    await assert.rejects(next(jobs), { name: "RefusedError", code: "Stale" });
    assert.equal(held.signal.reason.code, "Stale");
    await assert.rejects(next(jobsOf(client, name)), { code: "Stale" });
  });

  await t.test(
    "the loop throws if its subscription was deleted while it had no socket",
    async (t) => {
      const [name, route] = [await create(), await deployment.route()];
      const client = await connect(t, route);
      await publishAll(producer, name, [1]);
      const jobs = jobsOf(client, name);
      const held = await next(jobs);
      const plug = await unplug(route, client);
      await rest("POST", `${name}/:deleteSubscription`);
      await plug();
      await assert.rejects(next(jobs), {
        name: "RefusedError",
        code: "NotFound",
      });
      assert.ok(held.signal.aborted);
    },
  );

  await t.test(
    "a missing subscription or role ends the iteration with the gateway's error",
    async (t) => {
      await assert.rejects(jobsOf(await connect(t, first), "missing").next(), {
        code: "NotFound",
      });
      await assert.rejects(
        jobsOf(
          await connect(t, first, { claims: { roles: [] } }),
          await create(),
        ).next(),
        { code: "Forbidden" },
      );
    },
  );

  await t.test("a running job is renewed, and Stale cancels it", async (t) => {
    const [name, client] = [
      await create({ ackWaitSeconds: 3, deliveriesMax: 100 }),
      await connect(t, last),
    ];
    await publishAll(producer, name, [1]);
    const job = await next(jobsOf(client, name));
    // On an overloaded machine, the lease can run out before the test takes it away.
    await until(
      "two renewals",
      () => client.frames("settle").length >= 2 || job.signal.aborted,
    );
    assert.equal(client.frames("settle")[0].outcome, "renew");
    await takeAway(client, name).catch(() => {});
    await until("the cancellation", () => job.signal.aborted);
    assert.equal(job.signal.reason.code, "Stale");
  });

  await t.test(
    "a job that hangs is given up after renewForSeconds",
    async (t) => {
      const [name, client] = [
        await create({ ackWaitSeconds: 1, deliveriesMax: 100 }),
        await connect(t, last),
      ];
      await publishAll(producer, name, [1]);
      const jobs = jobsOf(client, name, { renewForSeconds: 0 });
      const [hung, again] = [await next(jobs), await next(jobs)];
      assert.equal(again.key, hung.key);
      await until("the cancellation", () => hung.signal.aborted);
    },
  );

  await t.test(
    "a worker subscribes again after a resume, and drops a job that went stale in its outbox",
    async (t) => {
      const [name, route] = [await create(), await deployment.route()];
      const client = await connect(t, route);
      const subscription = client.subscribe(name);
      await subscription.ready;
      await route.proxy.stall(DOWN);
      await publishAll(producer, name, [1]);
      await until(
        "the lease",
        async () => (await status(name)).outstanding === 1,
      );
      const plug = await unplug(route, client);
      await route.proxy.resume(DOWN);
      // The delivery's id is known only once it arrives, so all leases are ended by creating the subscription anew.
      await rest("POST", `${name}/:deleteSubscription`);
      await rest("PUT", name, { groups: [name], ackWaitSeconds: 3_600 });
      await publishAll(producer, name, [2]);
      await plug();
      assert.equal(
        (await next(subscription[Symbol.asyncIterator]())).data.json,
        2,
      );
      assert.deepEqual(
        client.frames("message").map(({ data }) => data),
        [1, 2],
      );
    },
  );

  await t.test(
    "a completion that was stored but not sent survives a restart",
    async (t) => {
      const [name, route, store] = [
        await create(),
        await deployment.route(),
        memoryStore(),
      ];
      const client = await connect(t, route, { store });
      await publishAll(producer, name, [1]);
      const job = await next(jobsOf(client, name));
      const plug = await unplug(route, client);
      await Promise.all([
        assert.rejects(job.complete(), { name: "ClosedError" }),
        client.suspend(),
      ]);
      await plug();
      await within(
        "the completion",
        (await connect(t, route, { store })).started.pending[0].result,
      );
      assert.equal((await status(name)).completed, 1);
    },
  );

  await t.test(
    "a worker that is killed during its jobs publishes one output for each",
    async (t) => {
      const name = await create({ outstandingMax: 1 });
      const settings = {
        url: await urlOf(await deployment.route()),
        directory: path.join(await temporaryDirectory(t), "store"),
      };
      const start = (crash) =>
        run(t, "worker", {
          ...settings,
          group: name,
          output: `${name}-output`,
          crash,
        });
      const outputs = await observe(t, first, `${name}-output`);
      await publishAll(producer, name, numbers(KILLS + 1));
      for (const kill of numbers(KILLS))
        await start(
          kill % 2 ? `job ${kill}` : `sent transaction ${kill}`,
        ).crashed();
      const worker = start();
      await until(
        "all completions",
        async () => (await status(name)).completed === KILLS + 1,
      );
      await worker.kill();
      assert.deepEqual(await outputs(), numbers(KILLS + 1));
    },
  );

  await t.test(
    "a job that crashes its worker each time becomes a dead letter",
    async (t) => {
      const name = await create({ deliveriesMax: 2 });
      const settings = {
        url: await urlOf(await deployment.route()),
        directory: await temporaryDirectory(t),
        group: name,
        crash: "job 1",
      };
      await publishAll(producer, name, [1]);
      for (const _ of numbers(2)) await run(t, "worker", settings).crashed();
      const worker = run(t, "worker", settings);
      await until(
        "the dead letter",
        async () => (await status(name)).deadLettered === 1,
      );
      await worker.kill();
    },
  );

  await t.test(
    "slow consumer: the producer waits for it, and loses nothing",
    async (t) => {
      const name = await create({ backlogMax: 3, outstandingMax: 1 });
      // One client has both roles, so its completions must pass its own waiting publishes.
      const client = await connect(t, first, { maxOutstanding: 1 });
      const published = publishAll(client, name, numbers(8));
      await until("backpressure", () =>
        client
          .frames("ack")
          .some(({ error }) => error?.name === "TooManyRequests"),
      );
      await assert.rejects(
        client.tryPublish(name, { json: 0 }),
        OutstandingLimitError,
      );
      assert.deepEqual(
        [
          ...new Set(
            client
              .frames("sendToGroup")
              .map(({ ackId, data }) => `${ackId}: ${data}`),
          ),
        ],
        ["1: 1", "2: 2", "3: 3", "4: 4"],
      );
      const jobs = jobsOf(client, name);
      for (const number of numbers(8)) {
        const job = await next(jobs);
        assert.equal(job.data.json, number);
        await job.complete();
      }
      await published;
    },
  );

  await t.test(
    "slow consumer: many outstanding publishes keep their order",
    async (t) => {
      const name = await create({ backlogMax: 3, outstandingMax: 1 });
      const published = publishAll(producer, name, numbers(30));
      const jobs = jobsOf(await connect(t, last), name);
      for (const number of numbers(30)) {
        const job = await next(jobs);
        assert.equal(job.data.json, number);
        await job.complete();
      }
      await published;
    },
  );
});
