/** A worker spends no allowance on renewals that can have no effect. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { fetchRest } from "../../../tests/support/js/service.js";
import {
  connect,
  Deployment,
  next,
  numbers,
  publishAll,
  subscriptionsOf,
  until,
  within,
} from "./support/scene.js";

const renewalsOf = (client) =>
  client.frames("settle").filter(({ outcome }) => outcome === "renew");

// A rate of 5 a second with leases of 30 s, at ten times the speed.
test("rate limits", { concurrency: true }, async (t) => {
  const toml = "messages_per_second = 50";
  const [gateway] = (await Deployment.start(t, 1, { toml })).gateways;
  const { create, rest, status } = subscriptionsOf(gateway);

  async function addJobs(group, hundreds) {
    const messages = numbers(100).map((data) => ({ group, data }));
    for (const _ of numbers(hundreds)) {
      await fetchRest(gateway, "POST", "chat/:transaction", {
        json: { messages },
      });
    }
  }

  async function completeJobs(t, handler) {
    const name = await create({ ackWaitSeconds: 3, deliveriesMax: 100 });
    await addJobs(name, 4);
    const client = await connect(t, gateway);
    void client.work(name, (job) => handler(client, job), { concurrency: 80 });
    await until("all jobs", async () => (await status(name)).completed === 400);

    const settled = new Set();
    for (const { frame } of client.events.frame) {
      for (const { outcome, delivery } of frame.settle ?? [frame]) {
        if (outcome === "complete") settled.add(delivery);
        if (outcome === "renew") assert.ok(!settled.has(delivery), delivery);
      }
    }
  }

  await Promise.all([
    t.test("80 jobs at once renew no lease behind its settlement", (t) =>
      completeJobs(t, () => {}),
    ),

    t.test("80 jobs at once renew no lease behind its transaction", (t) =>
      completeJobs(t, (client, job) =>
        client.transaction((transaction) => transaction.complete(job)),
      ),
    ),

    t.test("a refused transaction keeps its lease", async (t) => {
      const name = await create({ ackWaitSeconds: 3 });
      const full = await create({ backlogMax: 1 });
      const client = await connect(t, gateway);
      await publishAll(client, full, ["filler"]);
      await publishAll(client, name, ["job"]);
      const job = await next(client.subscribe(name)[Symbol.asyncIterator]());

      const renewals = renewalsOf(client).length + 2;
      const committed = client.transaction((transaction) => {
        transaction.publish(full, { json: "result" });
        transaction.complete(job);
      });
      await until("renewals", () => renewalsOf(client).length >= renewals);
      await rest("PATCH", full, { backlogMax: 2 });
      await within("the transaction", committed);
    }),
  ]);
});
