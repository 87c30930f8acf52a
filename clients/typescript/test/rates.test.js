/** Under a rate limit, requests wait and sessions go on. `core/src/hub/tests/rate_waits.rs` tests the exact times. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  CONFIG,
  connect,
  numbers,
  observe,
  publishAll,
  within,
} from "./support/scene.js";

const toml = `messages_per_second = 20\nbytes_per_second = 16384\n${CONFIG}`;
const gateway = await Gateway.start({ after }, { toml });

/** Waits for `work`, but fails as soon as one of the clients loses its session. */
function withoutLoss(clients, work) {
  const lost = new Promise((_, reject) => {
    for (const client of clients) {
      client.on("sessionLost", () => reject(new Error("a session was lost")));
    }
  });
  return within("the acks", Promise.race([work, lost]));
}

// Each case must wait for over 10 s, which is the limit for other sessions.
describe("under a rate limit", { concurrency: true }, () => {
  test("8 tabs of a user join 50 groups each", async (t) => {
    const claims = { userId: "ann" };
    const tabs = await Promise.all(
      numbers(8).map(() => connect(t, gateway, { claims })),
    );
    const joins = tabs.flatMap((tab) =>
      numbers(50).map((number) => tab.join(`g${number}`)),
    );
    await withoutLoss(tabs, Promise.all(joins));
  });

  test("a large message passes once, although its client resumes while it waits", async (t) => {
    const received = await observe(t, gateway, "large");
    const client = await connect(t, gateway, { responseTimeoutMs: 500 });
    const values = numbers(2).map((number) => `${number}`.repeat(200_000));
    await withoutLoss([client], publishAll(client, "large", values));
    assert.deepEqual(await received(), values);
  });
});
