/** Handlers and loops that outlive their leases. */
import assert from "node:assert/strict";
import { once } from "node:events";
import path from "node:path";
import { test } from "node:test";

import {
  CONFIG,
  connect,
  Deployment,
  next,
  publishAll,
  run,
  subscriptionsOf,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const SHORT_LEASES = { ackWaitSeconds: 2, deliveriesMax: 100 };
const LONG_LEASES = { ackWaitSeconds: 3_600, deliveriesMax: 1 };
const NO_TIME = { renewForSeconds: 0, graceSeconds: 0 };

const hang = () => new Promise(() => {});
const jobsOf = (subscription) => subscription[Symbol.asyncIterator]();
const creditOf = (client) => client.frames("subscribe").at(-1).credit;
const reportsOf = (client) =>
  client.events.error.map(String).filter((text) => /still runs/.test(text));

test("code that outlives its lease", { concurrency: true }, async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = gateways;
  const { create, rest, status, messages } = subscriptionsOf(gateway);
  const tests = [];
  const add = (name, body) => tests.push(t.test(name, body));

  async function queueOf(t, values, settings) {
    const name = await create(settings);
    const client = await connect(t, gateway);
    await publishAll(client, name, values);
    const [{ key }] = await messages(name, "waiting");
    return { name, client, key };
  }

  add("the time limit waits for no renewal", async (t) => {
    const { name, client } = await queueOf(t, [1], LONG_LEASES);
    const options = { renewForSeconds: 0.1 };
    const job = await next(jobsOf(client.subscribe(name, options)));
    await until("the cancellation", () => job.signal.aborted);
  });

  add("a handler that obeys the time limit frees its lane", async (t) => {
    const { name, client } = await queueOf(t, [1, 2], LONG_LEASES);
    const handler = (job) => once(job.signal, "abort");
    const working = client.work(name, handler, { renewForSeconds: 0.1 });
    await until("both jobs", async () => (await status(name)).dead === 2);
    assert.deepEqual(client.events.error, []);
    await within("the end", Promise.all([working, client.close()]));
  });

  add("work fails once a job's retries hang all lanes", async (t) => {
    const { name, client, key } = await queueOf(t, [1], SHORT_LEASES);
    const working = client.work(name, hang, { ...NO_TIME, concurrency: 2 });
    await assert.rejects(within("the failure", working), {
      name: "WorkerStuckError",
      keys: [key, key],
    });
    const reports = reportsOf(client).filter((text) => text.includes(key));
    assert.equal(reports.length, 2);
    await within("the close", client.close());
  });

  add("that failure ends the process", async (t) => {
    const { name } = await queueOf(t, [1], SHORT_LEASES);
    const directory = await temporaryDirectory(t);
    const worker = run(t, "stoppable", {
      url: await urlOf(gateway),
      directory,
      ledger: path.join(directory, "never"),
      group: name,
      work: NO_TIME,
    });
    await worker.printed("cancelled");
    assert.equal((await worker.exited()).code, 1);
  });

  add("the other lanes go on, and can still end the worker", async (t) => {
    const { name, client } = await queueOf(t, [1]);
    const handler = async (job) => {
      await job.complete();
      if (job.data.json === 1) await hang();
    };
    const working = client.work(name, handler, { ...NO_TIME, concurrency: 2 });
    await until("the report", () => reportsOf(client).length > 0);
    await until("less credit", () => creditOf(client) === 1);
    await publishAll(client, name, [2, 3]);
    await until("all jobs", async () => (await status(name)).completed === 3);
    await Promise.all([
      assert.rejects(within("the failure", working), { code: "NotFound" }),
      rest("POST", `${name}/:deleteSubscription`),
    ]);
  });

  add("a lane leaves jobs to others until its handler returns", async (t) => {
    const { name, client } = await queueOf(t, [1, 2]);
    let mayReturn = false;
    const handler = async (job) => {
      await job.complete();
      await until("the handler's end", () => mayReturn);
    };
    const working = client.work(name, handler, { graceSeconds: 0 });
    await until("no credit", () => client.frames("unsubscribe").length > 0);
    const other = await connect(t, gateway);
    const job = await next(jobsOf(other.subscribe(name)));
    assert.deepEqual([job.data.json, job.attempt], [2, 1]);

    mayReturn = true;
    await publishAll(client, name, [3]);
    await until("the third", async () => (await status(name)).completed === 2);
    assert.deepEqual(client.events.error, []);
    await job.complete();
    await within("the end", Promise.all([working, client.close()]));
  });

  add("a loop gets no jobs until it asks for one again", async (t) => {
    const { name, client, key } = await queueOf(t, [1], SHORT_LEASES);
    const options = { credit: 4, renewForSeconds: 0 };
    const jobs = jobsOf(client.subscribe(name, options));
    await next(jobs);
    await until("the report", () => reportsOf(client)[0]?.includes(key));
    await until("no worker", async () => (await status(name)).workers === 0);
    assert.equal((await next(jobs)).key, key);
  });

  await Promise.all(tests);
});
