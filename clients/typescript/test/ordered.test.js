/** A group that floods an ordered subscription costs only itself. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { runFlood } from "./flood/flood.js";
import {
  CONFIG,
  connect,
  Deployment,
  numbers,
  onEachDeployment,
  publishAll,
  subscriptionsOf,
  until,
  within,
} from "./support/scene.js";

onEachDeployment(
  "another group's jobs start while a flood is refused",
  async (t, { gateways }) => {
    // The limit on bytes is reached with far fewer jobs than that on their number.
    const settings = { backlogBytesMax: 2_000_000 };
    const options = { seconds: 1, jobBytes: 100, settings };
    const { status } = await runFlood(t, gateways, options);
    assert.ok(status.held > 5_000);
    assert.ok(status.backlogBytes < settings.backlogBytesMax);
  },
);

test("a client that imports jobs into a group that it works on is only slowed down", async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const { create, status } = subscriptionsOf(gateways[0]);
  const name = await create({ ordered: true, backlogBytesMax: 2 << 20 });
  const client = await connect(t, gateways[0]);

  const stop = new AbortController();
  const handled = [];
  async function handle(job) {
    if (handled.length === 0) {
      await until("held jobs", async () => (await status(name)).held >= 100);
    }
    handled.push(parseInt(job.data.json));
    if (handled.length === 400) stop.abort();
  }
  const options = { concurrency: 16, signal: stop.signal };
  const working = client.work(name, handle, options);
  const jobs = numbers(400).map((number) => `${number}`.padEnd(10_000));
  await publishAll(client, name, jobs);
  await within("the jobs", working);
  assert.deepEqual(handled, numbers(400));
});

test("a handler that publishes to its own flooded group gets an error after 30 s", async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const { create, status } = subscriptionsOf(gateways[0]);
  const name = await create({ ordered: true, backlogBytesMax: 100_000 });
  const client = await connect(t, gateways[0]);
  const jobs = numbers(10).map(() => "x".repeat(9_100));
  await publishAll(client, name, jobs);

  const stop = new AbortController();
  let error;
  async function handle() {
    await until("the held jobs", async () => (await status(name)).held === 9);
    error = await client.publish(name, { text: "next" }).catch((it) => it);
    stop.abort();
  }
  const options = { concurrency: 2, signal: stop.signal };
  await within("the handler", client.work(name, handle, options));
  assert.equal(error.code, "BadRequest");
  assert.match(error.message, /share of its backlog that this group/);
});
