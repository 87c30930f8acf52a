/** A gateway that comes back from a backup or a repair, with a new epoch. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rename, rm } from "node:fs/promises";
import { test } from "node:test";
import { promisify } from "node:util";

import { fileStore, SessionLostError } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { binary } from "../../../tests/tools/js/processes.js";
import { callRest } from "../../../tests/tools/js/service.js";
import { Relay } from "./support/relay.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  next,
  numbers,
  publishAll,
  serviceOf,
  subscriptionsOf,
  temporaryDirectory,
  until,
  within,
} from "./support/scene.js";

const GROUPS = ["lobby.token", "lobby.both", "lobby.joined", "lobby.handle"];

function log(gateway, ...args) {
  const all = ["log", ...args, "--data-dir", gateway.dataFolder];
  return promisify(execFile)(binary("oncewire"), all);
}

/** Makes a backup. The returned function starts the gateway from it. */
async function backUp(gateway) {
  const backup = `${gateway.dataFolder}.backup`;
  await log(gateway, "backup", "--to", backup);
  return async () => {
    await gateway.stop();
    await rm(gateway.dataFolder, { recursive: true });
    await rename(backup, gateway.dataFolder);
    await gateway.launch();
  };
}

/** A client that is in each of `GROUPS` in another way. */
async function readerOf(t) {
  const gateway = await Gateway.start(t, { disk: true, toml: CONFIG });
  const relay = await Relay.start(t, [gateway]);
  const claims = { groups: ["lobby.token", "lobby.both"] };
  const client = await connect(t, relay, { claims });
  await client.join("lobby.both");
  await client.join("lobby.joined");
  const handle = client.group("lobby.handle");
  await handle.ready;
  const messages = collect(client);
  void (async () => {
    for await (const message of handle) messages.push(message);
  })();

  async function publish(...values) {
    for (const value of values)
      for (const group of GROUPS)
        await serviceOf(gateway).group(group).sendToAll({ value });
  }
  const valuesOf = (name) =>
    messages
      .filter(({ group }) => group === name)
      .map(({ data }) => data.json.value);
  async function assertHas(values) {
    await until(`${values.at(-1)} in each group`, () =>
      GROUPS.every((group) => valuesOf(group).includes(values.at(-1))),
    );
    for (const group of GROUPS)
      assert.deepEqual(valuesOf(group), values, group);
  }
  const rejoined = (times) =>
    until("the rejoins", () => client.rejoined.length >= times * GROUPS.length);
  return { gateway, relay, client, handle, publish, assertHas, rejoined };
}

test("after a new epoch", { concurrency: 4 }, async (t) => {
  const tests = [];
  const add = (name, body) => tests.push(t.test(name, body));

  add("a reader gets what was published since the repair", async (t) => {
    const { gateway, relay, client, handle, publish, assertHas, rejoined } =
      await readerOf(t);
    await publish(1, 2);
    await assertHas([1, 2]);
    relay.refusal = 503;
    await gateway.stop();
    await log(gateway, "repair", "--restored");
    await gateway.launch();
    await publish(3, 4);
    relay.mend();
    await rejoined(1);
    await publish(5);
    await assertHas(numbers(5));
    assert.equal(handle.gaps, 1);
    assert.deepEqual(
      new Set(client.events.gap.map(({ group }) => group)),
      new Set(GROUPS),
    );
  });

  add("a reader gets revisions that the old epoch had too", async (t) => {
    const { gateway, relay, client, publish, assertHas, rejoined } =
      await readerOf(t);
    await publish(1);
    const restore = await backUp(gateway);
    await publish(2, 3, 4, 5, 6, 7);
    await assertHas(numbers(7));
    relay.refusal = 503;
    await restore();
    await publish(8, 9);

    // This session ends before any message of its rewinds has arrived.
    relay.mend();
    relay.down = (frame) => frame.type !== "message" && frame;
    await rejoined(1);
    relay.refusal = 503;
    await serviceOf(gateway).closeConnection(client.connectionId);
    relay.cut();
    await until("the end of the socket", () => client.status !== "connected");
    relay.mend();
    await rejoined(2);
    await publish(10);
    await assertHas(numbers(10));
  });

  add("a worker goes on, and a job keeps its key", async (t) => {
    const gateway = await Gateway.start(t, { disk: true, toml: CONFIG });
    const { create, status } = subscriptionsOf(gateway);
    const name = await create({ ackWaitSeconds: 2 });
    const client = await connect(t, gateway);
    await publishAll(client, name, [1]);
    const restore = await backUp(gateway);
    const jobs = client.subscribe(name)[Symbol.asyncIterator]();
    const before = await next(jobs);
    await restore();
    await until("the lost session", () => client.events.sessionLost[0]);

    await assert.rejects(before.complete());
    const after = await next(jobs);
    assert.equal(after.key, before.key);
    await after.complete();
    assert.equal((await status(name)).waiting, 0);
  });

  add("a producer is fenced, and an outbox repeats nothing", async (t) => {
    const gateway = await Gateway.start(t, { disk: true, toml: CONFIG });
    const relay = await Relay.start(t, [gateway]);
    const fence = "chat/producers/billing/:fence";
    const { producer } = await callRest(gateway, "POST", fence);
    const roles = ["webpubsub.sendToGroup", `oncewire.producer.${producer}`];
    const fenced = await connect(t, gateway, { claims: { roles } });
    const folder = await temporaryDirectory(t);
    const first = await connect(t, relay, { store: fileStore(folder) });
    const kept = async () => {
      const path = "chat/groups/kept.a/messages";
      const { value } = await callRest(gateway, "GET", path);
      return value.map(({ data }) => data);
    };

    const restore = await backUp(gateway);
    relay.down = () => undefined;
    first.publish("kept.a", { json: "unanswered" }).catch(() => {});
    await until("the publish", async () => (await kept()).length === 1);
    await first.suspend();
    await restore();
    relay.mend();

    const second = clientOf(t, relay, { store: fileStore(folder) });
    const { pending } = await within("the start", second.start());
    await assert.rejects(pending[0].result, SessionLostError);
    await publishAll(second, "kept.a", ["new"]);
    await until("the lost session", () => fenced.events.sessionLost[0]);
    await assert.rejects(publishAll(fenced, "kept.a", ["fenced"]), {
      code: "Stale",
    });
    assert.deepEqual(await kept(), ["new"]);
  });

  await Promise.all(tests);
});
