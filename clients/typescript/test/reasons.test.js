/** A dead letter has the reason that its worker knew. */
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  collect,
  CONFIG,
  connect,
  Deployment,
  next,
  PROTOCOLS,
  publishAll,
  subscriptionsOf,
  until,
} from "./support/scene.js";

const jobsOf = (subscription) => subscription[Symbol.asyncIterator]();

/** Ways in which a job's stream fails, each with the reason that it leaves. */
const FAILURES = {
  "its source throws": [
    /^Error: the key is secret$/,
    (client, group, job) => {
      const source = async function* () {
        yield "a";
        throw new Error("the key is secret");
      };
      return assert.rejects(client.stream(group, source, { job }), /secret/);
    },
  ],
  "its source has an invalid chunk": [
    /message_bytes_max/,
    (client, group, job) =>
      assert.rejects(client.stream(group, ["x".repeat(1_100_000)], { job })),
  ],
  "an invalid part is written": [
    /the data must be one of/,
    async (client, group, job) => {
      const writer = await client.openStream(group, { job });
      await assert.rejects(writer.write({ unknown: 1 }));
    },
  ],
  "it is aborted with an error": [
    /^RangeError: too long$/,
    async (client, group, job) => {
      const writer = await client.openStream(group, { job });
      await writer.abort(new RangeError("too long"));
    },
  ],
  "it is aborted with a message": [
    /^overloaded$/,
    async (client, group, job) => {
      const writer = await client.openStream(group, { job });
      await writer.abort({ message: "overloaded" });
    },
  ],
};

test("a dead letter has a reason", { concurrency: 4 }, async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = gateways;
  const { create, messages } = subscriptionsOf(gateway);
  const producer = await connect(t, gateway);
  const tests = [];
  const add = (name, body) => tests.push(t.test(name, body));

  async function queueOfOne(settings) {
    const name = await create({ deliveriesMax: 1, ...settings });
    await publishAll(producer, name, [1]);
    return name;
  }

  async function reasonIn(name) {
    const first = async () => (await messages(name, "dead"))[0];
    return (await until("the dead letter", first)).reason ?? "";
  }

  for (const protocol of PROTOCOLS) {
    for (const [failure, [reason, fail]] of Object.entries(FAILURES)) {
      add(
        `if its stream fails because ${failure}, in ${protocol}`,
        async (t) => {
          const name = await queueOfOne();
          const client = await connect(t, gateway, { protocol });
          const group = `${name}-answers`;
          await client.join(group);
          const seen = collect(client);
          await fail(client, group, await next(jobsOf(client.subscribe(name))));
          assert.match(await reasonIn(name), reason);
          await until(
            "the stream's end",
            () => seen.at(-1)?.stream.endOfStream,
          );
          assert.equal(seen.at(-1).stream.error.name, "UserError");
          assert.doesNotMatch(JSON.stringify(seen), /secret/);
        },
      );
    }
  }

  add("if it ran for longer than renewForSeconds", async (t) => {
    const name = await queueOfOne({ ackWaitSeconds: 3 });
    const client = await connect(t, gateway);
    const jobs = jobsOf(client.subscribe(name, { renewForSeconds: 0 }));
    void jobs.next();
    const reason = await reasonIn(name);
    // On an overloaded machine, the lease can run out first.
    if (client.frames("ack").some(({ error }) => error)) return;
    assert.match(reason, /renewForSeconds/);
  });

  add("if its client was closed", async (t) => {
    const name = await queueOfOne();
    const client = await connect(t, gateway);
    await next(jobsOf(client.subscribe(name)));
    await client.close({ graceSeconds: 0 });
    assert.match(await reasonIn(name), /the worker has stopped/);
  });

  await Promise.all(tests);
});
