/**
 * The admin page, with real clients to look at.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import axe from "axe-core";

import { ADMIN_KEY, AdminGateway, HOSTILE, publish } from "../../operations/support/admin.js";
import { Worker, subscriptionCommand } from "../../operations/support/subscriptions.js";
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
  await subscriptionCommand(gateway, "create", "W".repeat(128), "--group", "jobs", "--group", HOSTILE.replace("\n", ""), "--ack-wait-seconds", "600");
  await publish(await gateway.client("ada"), "jobs");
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
  await until("all lists", async () => (await page.locator("table:visible").count()) >= 4);
  await check(".tile");
  await page.getByText("All ended sessions").click();
  await check("select[aria-label=Reason]");
  await page.getByRole("link", { name: "Subscriptions" }).click();
  await check("text=1 subscription");
  await Worker.connect(t, gateway, "W".repeat(128));
  await page.getByRole("button", { name: "WWW" }).click();
  await check("dialog td");
  await page.keyboard.press("Escape");
  await page.getByRole("link", { name: "Groups" }).click();
  await page.getByRole("link", { name: "<img" }).click();
  await check("text=1 connection");
  await page.getByRole("button", { name: "<img src=x>\\u{202e}" }).click();
  await check("dialog .chips");
});

test("the page shows each subscription's backlog, leases and dead letters", async (t) => {
  const gateway = await AdminGateway.start(t, { toml: "log_retention_bytes_max = 4194304" });
  const page = await (await Browser.launch(gateway, { refusals: [401, 404] })).page();
  await page.goto(gateway.admin);
  await signIn(page, ADMIN_KEY);
  await page.getByText("No hubs yet").waitFor();
  assert.ok(await page.getByText("Fullest backlogs").isHidden());

  const create = (...args) => subscriptionCommand(gateway, "create", ...args);
  const ada = await gateway.client("ada");
  await create("unused", "--group", "old");
  await publish(ada, "old");
  ada.send({ type: "sendToGroup", group: "other", dataType: "text", data: "x".repeat(900_000) });
  await publish(ada, "other");
  await create("dead", "--group", "dead");
  await create("mailer", "--group", "mail", "--dead-letter-group", "dead", "--outstanding-max", "5", "--ack-wait-seconds", "600");
  await publish(ada, "mail", 12);
  const worker = await Worker.connect(t, gateway, "mailer", { credit: 2 });
  for (const outcome of ["complete", "complete", "complete", "complete", "deadLetter"]) await worker.settleNext(outcome);
  await worker.settleNext("abandon", { delaySeconds: 600 });

  async function expectRows(table, expected) {
    const cellTexts = (rows) => rows.map((row) => [...row.cells].map((cell) => cell.textContent).join("|"));
    const rows = () => page.getByRole("table", { name: table }).locator("tr").evaluateAll(cellTexts);
    const pattern = new RegExp(`^${expected.join("\n").replaceAll("|", "\\|")}$`);
    await until(table, async () => pattern.test((await rows()).join("\n"))).catch(async () => assert.deepEqual(await rows(), expected));
  }
  const expected = [
    "Subscription|Hub|Workers|Waiting|Leased|In backoff|Completed|Dead letters|Skipped|Backlog",
    "unused|chat|none|1|0|0|0|0|0|1\\d%",
    "dead|chat|none|1|0|0|0|0|0|<1%",
    "mailer|chat|1|4|2|1|4|1|0|<1%",
  ];
  await page.getByRole("link", { name: "All subscriptions" }).click();
  await expectRows("Subscriptions", expected);
  await page.getByRole("searchbox").fill("MAIL");
  await expectRows("Subscriptions", [expected[0], expected[3]]);

  await page.getByRole("button", { name: "mailer" }).click();
  const { connectionId } = await worker.client.connected();
  const message = (state) => `…[.\\d]+|${state}|${connectionId}|1|\\d+ \\w+|\\d+ min`;
  await expectRows("Outstanding messages", ["Message|State|Last worker|Attempts|Age|Ends in", ...["backoff", "leased", "leased"].map(message)]);
  await page.getByText("1, published to dead").waitFor();
  const details = JSON.stringify(await gateway.get("hubs/chat/subscriptions/mailer"));
  for (const secret of ["hello", worker.client.of("message").at(-1).delivery.id]) assert.ok(!details.includes(secret), secret);
  await subscriptionCommand(gateway, "delete", "mailer");
  await page.getByText("This subscription has been deleted.").waitFor();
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
