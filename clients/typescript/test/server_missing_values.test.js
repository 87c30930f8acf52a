/** A value that is passed to `Hub`, but is missing, never widens a target or a permission. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { setUp } from "./support/hub.js";
import { connect, until } from "./support/scene.js";

test("a missing user is an error, and leaving the user out is anonymous", async (t) => {
  const { gateway, hub } = await setUp(t);
  for (const user of [undefined, null, ""]) {
    await assert.rejects(hub.clientUrl({ user }), {
      name: "TypeError",
      message: /leave out user/,
    });
  }
  // These options have defaults that allow nothing more.
  const options = { roles: undefined, groups: undefined, endpoint: undefined };
  const getUrl = () => hub.clientUrl(options);
  assert.equal((await connect(t, gateway, { getUrl })).userId, undefined);
});

test("missing keys replay nothing, and leaving the keys out replays everything", async (t) => {
  const { gateway, hub } = await setUp(t);
  await hub.putSubscription("jobs", ["jobs"], { deliveriesMax: 1 });
  await hub.publish("jobs", { json: 1 });
  const getUrl = () => hub.clientUrl({ roles: ["oncewire.subscribe"] });
  const worker = await connect(t, gateway, { getUrl });
  for await (const job of worker.subscribe("jobs")) {
    await job.deadLetter();
    break;
  }
  await until("the dead letter", async () => {
    return (await hub.getSubscription("jobs")).dead === 1;
  });

  for (const keys of [undefined, null, "", new Set()]) {
    await assert.rejects(hub.replay("jobs", keys), TypeError);
    await assert.rejects(hub.replay("jobs", keys, {}), TypeError);
  }
  assert.equal(await hub.replay("jobs", []), 0);
  await assert.rejects(hub.replay("jobs", { signal: AbortSignal.abort() }), {
    name: "AbortError",
  });
  assert.equal(await hub.replay("jobs"), 1);
});

test("a missing list of exclusions is an error", async (t) => {
  const { hub } = await setUp(t);
  const options = { excluded: undefined };
  for (const call of [
    () => hub.publish("lobby", { json: 1 }, options),
    () => hub.sendToAll({ json: 1 }, options),
    () => hub.closeUserConnections("ada", options),
  ]) {
    await assert.rejects(call, { name: "TypeError", message: /excluded must/ });
  }
});
