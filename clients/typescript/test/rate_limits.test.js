/** A rate limit slows a worker down, but costs it no lease. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { fetchRest } from "../../../tests/tools/js/service.js";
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

// The leases are long enough to outlast a pause of the machine.
test("rate limits", { concurrency: true }, async (t) => {
  const toml = "messages_per_second = 10";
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

  /** The completions of 250 jobs wait for 25 s, which is longer than a lease. */
  async function completeJobs(t, handler) {
    const name = await create({ ackWaitSeconds: 20, outstandingMax: 250 });
    await addJobs(name, 4);
    const client = await connect(t, gateway);
    let retries = 0;
    const work = (job) => {
      retries += job.attempt - 1;
      return handler(client, job);
    };
    void client.work(name, work, { concurrency: 250 });
    await until("all jobs", async () => {
      assert.equal(retries, 0);
      return (await status(name)).completed === 400;
    });
  }

  await Promise.all([
    t.test("jobs keep their leases while their completions wait", (t) =>
      completeJobs(t, () => {}),
    ),

    t.test("jobs keep their leases while their transactions wait", (t) =>
      completeJobs(t, (client, job) =>
        client.transaction((transaction) => transaction.complete(job)),
      ),
    ),

    t.test("a refused transaction keeps its lease", async (t) => {
      const name = await create({ ackWaitSeconds: 20 });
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
