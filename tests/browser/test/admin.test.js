/**
 * The admin page, with real clients to look at.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import axe from "axe-core";

import { ADMIN_KEY, AdminGateway, HOSTILE, publish } from "../../operations/support/admin.js";
import { until } from "../../sdk/js/support/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

async function signIn(page, key) {
  await page.waitForSelector("#key:focus");
  await page.keyboard.insertText(key);
  await page.keyboard.press("Enter");
}

/** Presses Tab until the focus is on this text. */
async function tabTo(page, text) {
  for (let presses = 0; (await page.evaluate(() => document.activeElement.textContent)) !== text; presses++) {
    assert.ok(presses < 40, `the keyboard does not reach ${text}`);
    await page.keyboard.press("Tab");
  }
}

async function choose(page, text) {
  await tabTo(page, text);
  await page.keyboard.press("Enter");
}

test("an operator signs in, finds a slow client and closes it, by keyboard alone", async (t) => {
  const gateway = await AdminGateway.start(t, { toml: "outbox_messages_max = 10" });
  const browser = await Browser.launch(gateway, { breaksConnections: true, refusals: [401, 404] });
  const [page, urls] = [await browser.page(), []];
  page.on("request", (request) => urls.push(request.url()));
  await page.goto(gateway.admin);
  await signIn(page, "wrong");
  await page.getByText("This key is wrong").waitFor();
  await signIn(page, ADMIN_KEY);
  await page.getByText("No hubs yet").waitFor();

  const [ada, zoe] = [await gateway.client("ada", ["a"]), await gateway.client("zoe", ["z"])];
  await publish(ada, "a");
  await choose(page, "All connections");
  await page.getByText("2 connections").waitFor();
  await tabTo(page, "zoe");
  await publish(ada, "z", 9);
  await page.locator("tbody tr:first-child", { hasText: /zoe.*90%/ }).waitFor();
  assert.equal(await page.textContent(":focus"), "zoe", "the focus moves with its row");
  await page.keyboard.type("/zo");
  await page.getByText("1 connection").waitFor();
  for (const text of ["zoe", "Close connection…", "Yes, close it"]) await choose(page, text);
  assert.equal(await zoe.closed(), 1000);
  await ada.ping();
  await page.getByRole("dialog").getByText("ended", { exact: true }).waitFor();
  await page.keyboard.press("Escape");
  await choose(page, "Ended");
  await page.locator("tr", { hasText: /zoe.*Closed on request/ }).waitFor();

  await browser.context.setOffline(true);
  await page.getByText("The gateway is not responding").waitFor();
  await browser.context.setOffline(false);
  await page.locator("#connection-error").waitFor({ state: "hidden" });
  assert.ok(!JSON.stringify([urls, page.url(), await browser.context.storageState()]).includes(ADMIN_KEY));
  await choose(page, "Sign out");
  await page.reload();
  await page.waitForSelector("#key");
});

test("hostile names are rendered as text, and each view passes axe and fits the screen in every theme and size", async (t) => {
  const gateway = await AdminGateway.start(t);
  const name = `<img src=x>\u202e${"W".repeat(300)}`;
  await publish(await gateway.client(name, [HOSTILE, "W".repeat(1000)]), HOSTILE);
  await (await gateway.client(name)).close();
  const page = await (await Browser.launch(gateway, { refusals: [401] })).page();
  await page.goto(gateway.admin);
  await page.evaluate(axe.source);
  async function check(selector) {
    await page.waitForSelector(selector);
    for (const [colorScheme, width] of [["dark", 360], ["light", 1280]]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      const { violations } = await page.evaluate(() => globalThis.axe.run({ preload: false }));
      assert.deepEqual(violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`), [], selector);
      assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= width, selector);
    }
    assert.equal(await page.locator("img").count(), 0);
    assert.doesNotMatch(await page.textContent("body"), /[\x1b\u202e]/);
  }
  await check("#key");
  await signIn(page, ADMIN_KEY);
  // Pause updates while axe runs.
  await page.click("#pause");
  await until("all lists", async () => (await page.locator("table:visible").count()) >= 3);
  await check(".tile");
  await page.getByText("All ended sessions").click();
  await check("select[aria-label=Reason]");
  await page.getByRole("link", { name: "Groups" }).click();
  await page.getByRole("link", { name: "<img" }).click();
  await check("text=1 connection");
  await page.getByRole("button", { name: "<img src=x>\\u{202e}" }).click();
  await check("dialog .chips");
});

test("the link that dev prints needs no key, and the page says when the API is off", async (t) => {
  const [dev, off] = [await DevGateway.start(t, { store: "memory" }), await AdminGateway.start(t, { key: null })];
  const page = await (await Browser.launch(dev, { refusals: [404] })).page();
  const link = await until("the link", () => dev.lines.find((line) => line.startsWith("admin page:")));
  const response = await page.goto(link.split(" ").at(-1));
  assert.match(response.headers()["content-security-policy"], /^default-src 'none'; script-src 'self';.*frame-ancestors 'none'; require-trusted-types/);
  await page.getByText("No hubs yet").waitFor();
  await page.goto(off.admin);
  await page.getByText("The admin API is disabled. Set admin_key").waitFor();
});
