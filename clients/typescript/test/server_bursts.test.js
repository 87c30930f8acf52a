/** `oncewire-client/server`: many calls at once, against a real gateway. */
import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { test } from "node:test";

import { dataIn, setUp } from "./support/hub.js";
import { numbers } from "./support/scene.js";

const ROOM = "room.1";

test("a burst of publishes shares a bounded number of connections", async (t) => {
  const { hub } = await setUp(t);
  let open = 0;
  let most = 0;
  function count({ socket }) {
    open++;
    most = Math.max(most, open);
    socket.once("close", () => open--);
  }
  subscribe("undici:client:connected", count);
  t.after(() => unsubscribe("undici:client:connected", count));
  const all = numbers(process.env.ONCEWIRE_FULL_SIZE ? 5_000 : 1_000);
  await Promise.all(all.map((json) => hub.publish(ROOM, { json })));
  // `fetch` may open another connection before it reuses one that has just become idle.
  assert.ok(most > 0 && most <= 250, `${most} connections`);
  const published = await dataIn(hub, ROOM);
  assert.deepEqual(
    published.sort((a, b) => a - b),
    all,
  );
});
