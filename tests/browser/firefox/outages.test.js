/**
 * Firefox delays each socket after a failed one, longer each time. At full size an outage lasts 52 s, of the 60 s for
 * which the gateway keeps a session. Otherwise it lasts for a few attempts, most of which must not open a socket.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { sleep, until } from "../../tools/js/waiting.js";
import { Firefox } from "../support/firefox.js";
import { Front } from "../support/front.js";
import { LinkedPage } from "../support/linked_page.js";

const OUTAGE_MS = 52_000;
const ATTEMPTS = 8;

/** The switch of each proxy that begins an outage. */
const OUTAGES = {
  "without a network": {
    start: (t, gateway) => Link.start(t, gateway.address),
    flag: "isRefusing",
  },
  "behind a proxy that answers 502": {
    start: Front.start,
    flag: "isGatewayDown",
  },
};

test("outages in Firefox", { concurrency: true }, async (t) => {
  const toml = IS_FULL_SIZE ? "" : "session_retention_seconds = 600";
  const gateway = await Gateway.start(t, { toml });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  const firefox = await Firefox.launch(t);

  async function run(t, { start, flag }) {
    const link = await start(t, gateway);
    // With the long timeout, no socket is tried in spite of the probes.
    const options = IS_FULL_SIZE ? {} : { responseTimeoutMs: 600_000 };
    const tab = await firefox.page({
      expected: /Cross-Origin Request Blocked/,
    });
    const page = await LinkedPage.open(t, tab, { hub, link }, options);
    link[flag] = true;
    link.cut();
    await hub.publish(page.group, { text: "missed" });
    if (IS_FULL_SIZE) await sleep(OUTAGE_MS);
    else
      await until(
        "failed attempts",
        async () => (await page.state()).ends > ATTEMPTS,
      );
    const during = await page.state();

    link[flag] = false;
    const backAt = performance.now();
    const after = await until("the client's return", async () => {
      const state = await page.state();
      return state.isCaughtUp && state;
    });
    t.diagnostic(
      `${during.sockets - 1} failed sockets, and back after ${Math.round(performance.now() - backAt)} ms`,
    );
    assert.equal(after.lostSessions, 0);
    await until(
      "the missed message",
      async () => (await page.state()).lengths.length === 1,
    );
    // The first socket, three failures, and one for the proxy's first answer.
    if (!IS_FULL_SIZE)
      assert.ok(during.sockets <= 5, `${during.sockets} sockets`);
    assert.deepEqual(
      new Set(after.probes),
      new Set([`${link.endpoint}/client/hubs/chat`]),
    );
  }

  const runs = Object.entries(OUTAGES).map(([title, outage]) =>
    t.test(`a session survives ${title}`, (t) => run(t, outage)),
  );
  const forbidden = t.test(
    "a page whose policy allows only sockets resumes",
    async (t) => {
      const link = await Link.start(t, gateway.address);
      const tab = await firefox.page({ expected: /Content-Security-Policy/ });
      const headers = { "content-security-policy": "connect-src ws:" };
      const page = await LinkedPage.open(
        t,
        tab,
        { hub, link, headers },
        { responseTimeoutMs: 600_000 },
      );
      link.isRefusing = true;
      link.cut();
      await until(
        "a probe",
        async () => (await page.state()).probes.length > 0,
      );
      link.isRefusing = false;
      await until("the resume", async () => (await page.state()).isCaughtUp);
    },
  );
  await Promise.all([...runs, forbidden]);
});
