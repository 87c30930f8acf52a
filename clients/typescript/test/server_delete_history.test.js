/** `oncewire-client/server`: `deleteHistory`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { dataIn, setUp } from "./support/hub.js";

test("deleteHistory empties one group's history, whatever its name", async (t) => {
  const { hub } = await setUp(t);
  const group = "room.a/b #?";
  await hub.publish(group, { json: 1 });
  await hub.publish("room.a", { json: 2 });
  await hub.deleteHistory(group);
  await hub.publish(group, { json: 3 });
  const { value } = await hub.history(group);
  assert.deepEqual(
    value.map(({ data }) => data),
    [3],
  );
  assert.deepEqual(await dataIn(hub, "room.a"), [2]);
  await hub.deleteHistory("without history");
  await assert.rejects(hub.deleteHistory(undefined), TypeError);
});
