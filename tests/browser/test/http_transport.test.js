/** Chromium falls back to HTTP if WebSockets are blocked, and only then. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Firewall } from "../../tools/js/firewall.js";
import { until, within } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { Site, stateOf, testThroughNginx } from "../support/http_transport.js";
import { startNginx } from "../support/nginx.js";

/** With this, no check times out, and no ping ends a poll. */
const PATIENT = { responseTimeoutMs: 600_000 };
const HTTP = { ...PATIENT, transport: "http" };

test("Chromium where WebSockets are blocked", async (t) => {
  const browser = await Browser.launch({ welcome: (leave) => t.after(leave) });
  // Unlike `browser.page`, these tabs may log the requests that fail.
  const newTab = async () => {
    const tab = await browser.context.newPage();
    return tab.on("pageerror", (error) => browser.errors.push(error.stack));
  };
  const site = await Site.start(t, newTab);
  await testThroughNginx(t, site);

  await t.test("a tab that closes sends its last publish", async (t) => {
    const { gateway } = site;
    const reader = await site.connect(t, gateway, "room.bye");
    const tab = await site.connect(t, gateway, "room.bye", HTTP);
    await tab.evaluate(() =>
      addEventListener("pagehide", () => publish("bye")),
    );
    await tab.close({ runBeforeUnload: true });
    await site.untilMembers("room.bye", 1);
    await until("the message", async () => (await stateOf(reader)).values[0]);
  });

  await t.test("ten tabs leave connections free to publish", async (t) => {
    const nginx = await startNginx(t, site.gateway);
    const tabs = [];
    const waits = new Map();
    for (let number = 0; number < 10; number++) {
      const tab = await site.connect(t, nginx, `tab${number}`, HTTP);
      tab.on("request", (request) => {
        if (!request.url().endsWith("=poll")) return;
        waits.set(tab, request.postData().trim().split(" ")[2]);
      });
      tabs.push(tab);
    }
    const publishInAll = () => {
      const open = tabs.filter((tab) => !tab.isClosed());
      const acks = open.map((tab) => tab.evaluate(() => publish(1)));
      return within("the acks", Promise.all(acks));
    };
    const waiting = () => tabs.filter((tab) => waits.get(tab) === "25");
    await publishInAll();
    await until("each tab's poll", () => waits.size === 10);
    assert.deepEqual(waiting(), tabs.slice(0, 2));
    await tabs[0].close();
    await until("the lock's next holder", () => waiting().length === 3);
    await publishInAll();
  });

  /** Asserts that a client whose WebSockets keep failing sends one check, and no POST. */
  async function assertNoFallback(t, site, options) {
    const firewall = await Firewall.start(t, site.gateway);
    const tab = await site.open(t, firewall, "a", { ...PATIENT, ...options });
    await until("the check", () => firewall.seen(/=check/).length > 0);
    const { ends } = await stateOf(tab);
    await until("attempts", async () => (await stateOf(tab)).ends > ends + 2);
    assert.equal(firewall.seen(/=check|^POST/).length, 1);
    assert.deepEqual((await stateOf(tab)).errors, []);
  }

  await t.test("a 401 causes no fallback", (t) =>
    assertNoFallback(t, site, { tokenSuffix: "x" }),
  );

  await t.test("a full gateway causes no fallback", async (t) => {
    const full = await Site.start(t, newTab, "sessions_max = 1");
    await full.connect(t, full.gateway, "a");
    await assertNoFallback(t, full);
  });

  await t.test("an origin that is not allowed gets an error", async (t) => {
    const toml = 'allowed_origins = ["https://example.com"]';
    const strict = await Site.start(t, newTab, toml);
    const firewall = await Firewall.start(t, strict.gateway, "strip");
    const tab = await strict.open(t, firewall, "a", PATIENT);
    await until("the error", async () => (await stateOf(tab)).errors[0]);
    const { ends } = await stateOf(tab);
    await until("attempts", async () => (await stateOf(tab)).ends > ends + 1);
    const { errors } = await stateOf(tab);
    assert.equal(errors.length, 1);
    assert.match(errors[0], /allowed_origins/);
  });
});
