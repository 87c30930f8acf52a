/** `Hub.empty`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { setUp } from "./support/hub.js";

const CONFIG = `
[[hubs."chat".history]]
groups = "room"
`;

test("an emptied hub has no messages, ids or subscriptions", async (t) => {
  const { hub } = await setUp(t, { toml: CONFIG });
  await hub.putSubscription("jobs", ["room"]);
  await hub.publish("room", { text: "old" }, { id: "m" });

  await hub.empty();
  assert.deepEqual(await hub.listSubscriptions(), []);
  assert.deepEqual((await hub.history("room")).value, []);
  const published = await hub.publish("room", { text: "new" }, { id: "m" });
  assert.equal(published.duplicate, false);
});

test("a path with a dot segment is refused", async (t) => {
  const { hub } = await setUp(t, { toml: CONFIG });
  await hub.publish("room", { text: "kept" });
  const paths = ["../chat", "users/%2E%2e/../chat", "..\\chat"];
  for (const path of paths) {
    await assert.rejects(hub.request("POST", `${path}/:empty`), /dot segment/);
  }
  assert.equal((await hub.history("room")).value.length, 1);
});
