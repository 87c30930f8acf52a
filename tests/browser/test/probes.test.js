/** Pages that can't probe the gateway by HTTP after an outage. `../firefox` tests those that can. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { Front } from "../support/front.js";
import { LinkedPage } from "../support/linked_page.js";

/** With this, no socket is tried in spite of the probes. */
const LONG_TIMEOUT = { responseTimeoutMs: 600_000 };

test("a page resumes after an outage", { concurrency: true }, async (t) => {
  const gateway = await Gateway.start(t, {
    toml: "session_retention_seconds = 600",
  });
  const hub = new Hub("chat", gateway.connectionString);
  const browser = await Browser.launch({ welcome: (leave) => t.after(leave) });

  /** Keeps the gateway away until the page has probed it. Returns the page's state after the resume. */
  async function resume(t, { headers, isForUpgradesOnly }, options) {
    const link = await Front.start(t, gateway);
    // Unlike `browser.page`, this tab may log the blocked requests.
    const tab = await browser.context.newPage();
    const page = await LinkedPage.open(t, tab, { hub, link, headers }, options);
    Object.assign(link, { isGatewayDown: true, isForUpgradesOnly });
    link.cut();
    await until("a probe and a later attempt", async () => {
      const { probes, ends } = await page.state();
      return probes.length > 0 && ends > 5;
    });
    link.isGatewayDown = false;
    const state = await until("the resume", async () => {
      const state = await page.state();
      return state.isCaughtUp && state;
    });
    assert.equal(state.lostSessions, 0);
    return state;
  }

  await Promise.all([
    t.test(
      "if its policy allows only sockets, and then probes no more",
      async (t) => {
        const headers = { "content-security-policy": "connect-src ws:" };
        const { probes } = await resume(t, { headers }, LONG_TIMEOUT);
        assert.ok(probes.length <= 2, `${probes.length} probes`);
      },
    ),
    t.test("if it may load only what other origins allow", async (t) => {
      const headers = {
        "cross-origin-opener-policy": "same-origin",
        "cross-origin-embedder-policy": "require-corp",
      };
      await resume(t, { headers }, LONG_TIMEOUT);
    }),
    t.test("if a proxy forwards only upgrades", async (t) => {
      await resume(
        t,
        { isForUpgradesOnly: true },
        { responseTimeoutMs: 2_000 },
      );
    }),
  ]);
});
