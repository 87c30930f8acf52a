/**
 * Large messages on slow links in Chromium, which reveals no part of a message before the whole. Except at full size,
 * the links and the client's timeouts are 20 times as fast as the titles say.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { LinkedPage } from "../support/linked_page.js";

const SPEED = IS_FULL_SIZE ? 1 : 20;
const responseTimeoutMs = 5_000 / SPEED;
const NEARLY_1_MIB = 1024 * 1024 - 200;
const TRANSFER_MS_MAX = 400_000;

/** Each starts its transfer, and returns the lengths of the messages that the page must then get. */
const CASES = {
  "600 kB come down at 50 kB/s while the page publishes one word": async ({
    link,
    hub,
    page,
  }) => {
    link.down.bytesPerSecond = 50_000 * SPEED;
    await hub.publish(page.group, { text: "x".repeat(600_000) });
    await page.publish(4);
    return [600_000, 4];
  },
  "1 MiB comes down at 20 kB/s to an idle page": async ({
    link,
    hub,
    page,
  }) => {
    link.down.bytesPerSecond = 20_000 * SPEED;
    await hub.publish(page.group, { text: "x".repeat(NEARLY_1_MIB) });
    return [NEARLY_1_MIB];
  },
  "1 MiB goes up at 20 kB/s": async ({ link, page }) => {
    link.up.bytesPerSecond = 20_000 * SPEED;
    await page.publish(NEARLY_1_MIB);
    return [NEARLY_1_MIB];
  },
};

test("slow links", { concurrency: true }, async (t) => {
  const gateway = await Gateway.start(t, {
    toml: "session_retention_seconds = 600",
  });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true },
  );

  async function run(t, transfer, protocol) {
    const link = await Link.start(t, gateway.address);
    const page = await LinkedPage.open(
      t,
      await browser.page(),
      { hub, link },
      { responseTimeoutMs, protocol },
    );
    const before = (await page.state()).drops;
    const startedAt = performance.now();
    const lengths = await transfer({ link, hub, page });
    const hasAll = async () =>
      (await page.state()).lengths.length >= lengths.length;
    await until("the messages", hasAll, TRANSFER_MS_MAX);
    const elapsedMs = Math.round(performance.now() - startedAt);
    const drops = (await page.state()).drops - before;
    t.diagnostic(`${drops} drops in ${elapsedMs} ms`);
    assert.ok(
      drops <= Math.log2(elapsedMs / responseTimeoutMs),
      `${drops} drops`,
    );

    const caughtUp = await until(
      "the answers to all pings and requests",
      async () => {
        const state = await page.state();
        return state.isCaughtUp && state;
      },
    );
    assert.deepEqual([caughtUp.lengths, caughtUp.lostSessions], [lengths, 0]);

    // The client pings once in each timeout, so the pings measure how long it waits for a dead link.
    link.set({ isStalled: true });
    const dead = await until("the drop of the dead socket", async () => {
      const state = await page.state();
      return state.drops > caughtUp.drops && state;
    });
    assert.equal(dead.unansweredAtDrop, 1);
  }

  const runs = [];
  for (const [title, transfer] of Object.entries(CASES)) {
    const protocol = runs.length === 1 ? "protobuf" : "json";
    runs.push(
      t.test(`${title}, in ${protocol}`, (t) => run(t, transfer, protocol)),
    );
  }
  await Promise.all(runs);
});
