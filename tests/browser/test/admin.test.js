/**
 * The admin page, with real clients to look at.
 */
import assert from "node:assert/strict";
import { rm } from "node:fs/promises";
import { test } from "node:test";

import axe from "axe-core";

import {
  ADMIN_KEY,
  AdminGateway,
  HOSTILE,
  publish,
} from "../../operations/support/admin.js";
import { temporaryFolder } from "../../operations/support/programs.js";
import {
  Worker,
  createWithPages,
  subscriptionCommand,
} from "../../operations/support/subscriptions.js";
import { clientUrl } from "../../tools/js/client.js";
import { JsonClient, refusal } from "../../tools/js/json_client.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import {
  click,
  expectDialogs,
  expectRows,
  follow,
  openAdmin,
  signIn,
} from "../support/admin_page.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

/** Presses Tab until the focus is on this text. */
async function tabTo(page, text) {
  for (
    let presses = 0;
    (await page.evaluate(() => document.activeElement.textContent)) !== text;
    presses++
  ) {
    assert.ok(presses < 40, `the keyboard does not reach ${text}`);
    await page.keyboard.press("Tab");
  }
}

async function choose(page, text) {
  await page.getByText(text, { exact: true }).first().waitFor();
  await tabTo(page, text);
  await page.waitForSelector(":focus:not([aria-disabled=true])");
  await page.keyboard.press("Enter");
}

test("an operator signs in, finds a slow client and closes it, by keyboard alone", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: "outbox_messages_max = 10",
  });
  const browser = await Browser.launch(gateway, {
    breaksConnections: true,
    refusals: [401, 404],
  });
  const [page, urls] = [await browser.page(), []];
  page.on("request", (request) => urls.push(request.url()));
  await page.goto(gateway.admin);
  await signIn(page, "wrong");
  await page.getByText("This key is wrong").waitFor();
  await signIn(page, ADMIN_KEY);
  await page.getByText("No hubs yet").waitFor();

  const [ada, zoe] = [
    await gateway.client("ada", ["a"]),
    await gateway.client("zoe", ["z"]),
  ];
  await publish(ada, "a");
  await choose(page, "All connections");
  await page.getByText("2 connections").waitFor();
  await tabTo(page, "zoe");
  await publish(ada, "z", 9);
  await page.locator("tbody tr:first-child", { hasText: /zoe.*90%/ }).waitFor();
  assert.equal(
    await page.textContent(":focus"),
    "zoe",
    "the focus moves with its row",
  );
  await page.keyboard.type("/zo");
  await page.getByText("1 connection").waitFor();
  for (const text of ["zoe", "Close connection…", "Yes, close it"])
    await choose(page, text);
  assert.equal(await zoe.closed(), 1000);
  await ada.ping();
  await page.getByRole("dialog").getByText("ended", { exact: true }).waitFor();
  await expectDialogs(page, 1);
  await page.keyboard.press("Escape");
  await choose(page, "Ended");
  await page.locator("tr", { hasText: /zoe.*Closed on request/ }).waitFor();

  await browser.context.setOffline(true);
  await page.getByText("The gateway is not responding").waitFor();
  await browser.context.setOffline(false);
  await page.locator("#connection-error").waitFor({ state: "hidden" });
  assert.ok(
    !JSON.stringify([
      urls,
      page.url(),
      await browser.context.storageState(),
    ]).includes(ADMIN_KEY),
  );
  await choose(page, "Sign out");
  await page.reload();
  await page.waitForSelector("#key");
});

test("a connection that answers no ping is silent, and shows when it connected and was last heard", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: "websocket_ping_seconds = 2\nsession_retention_seconds = 3600",
  });
  const browser = await Browser.launch(gateway, { refusals: [401] });
  const page = await browser.page();
  await page.goto(`${gateway.admin}/admin/#/connections`);
  await signIn(page, ADMIN_KEY);

  // The gateway soon closes a silent socket, so a slow machine may need another try.
  const { kiosk, heard, silent } = await until("a silent client", async () => {
    const kiosk = await gateway.client("kiosk");
    const rowWhen = (condition) =>
      until("a change of the connection", async () => {
        const row = await gateway.get(`hubs/chat/connections/${kiosk.id}`);
        return (row.state === "disconnected" || condition(row)) && row;
      });
    const heard = await rowWhen((row) => row.lastHeardAt > row.connectedAt);
    kiosk.socket.pause();
    const silent = await rowWhen((row) => row.state === "silent");
    return silent.state === "silent" && { kiosk, heard, silent };
  });
  assert.equal(silent.connectedAt, heard.connectedAt);
  assert.ok(silent.lastHeardAt >= heard.lastHeardAt);

  // For the same reason, the page gets that response for as long as it needs.
  const details = `**/connections/${kiosk.id}`;
  await page.route(details, (route) => route.fulfill({ json: silent }));
  await page.locator("tr", { hasText: kiosk.id }).getByRole("link").click();
  const dialog = page.getByRole("dialog");
  await dialog.locator(".warn", { hasText: "silent" }).waitFor();
  for (const [title, time] of [
    ["Connected", silent.connectedAt],
    ["Last heard", silent.lastHeardAt],
  ]) {
    const field = `dt:text-is("${title}") + dd`;
    await dialog.locator(`${field} time[datetime="${time}"]`).waitFor();
  }

  await kiosk.lose();
  await page.unroute(details);
  await dialog.getByText("disconnected").waitFor();
  assert.equal(await dialog.getByText("no socket on this gateway").count(), 2);
});

test("an operator revokes the tokens of a user whose name is too long to show", async (t) => {
  const gateway = await AdminGateway.start(t);
  const name = `a/b?c#d%e ${"é".repeat(200)}`;
  const tabs = [await gateway.client(name), await gateway.client(name)];
  const namesake = await gateway.client(`${name} junior`);
  const page = await (
    await Browser.launch(gateway, { refusals: [401] })
  ).page();
  await page.goto(`${gateway.admin}/admin/#/connections?search=${tabs[0].id}`);
  await signIn(page, ADMIN_KEY);
  await page.getByRole("link", { name: "a/b" }).click();

  await click(page, "Revoke tokens…");
  await tabs[0].ping();
  await click(page, "Yes, revoke them");
  await page.getByText("The user's tokens are revoked.").waitFor();
  for (const tab of tabs) assert.equal(await tab.closed(), 4001);
  assert.equal((await refusal(tabs[0].url)).status, 401);
  await namesake.ping();
  await gateway.daemon.says(/audit caller="key:admin".*:revokeTokens.*success/);
});

test("hostile names are rendered as text, and each view passes axe and fits the screen in every theme and size", async (t) => {
  const gateway = await AdminGateway.start(t);
  const name = `<img src=x>\u202e${"W".repeat(300)}`;
  await publish(
    await gateway.client(name, [HOSTILE, "W".repeat(1000)]),
    HOSTILE,
  );
  const leaver = await gateway.client(name);
  leaver.send({ type: "subscribe", subscription: name, credit: 1, ackId: 1 });
  await leaver.ack(1);
  await leaver.close();
  await subscriptionCommand(
    gateway,
    "create",
    "W".repeat(128),
    "--group",
    "jobs",
    "--group",
    HOSTILE.replace("\n", ""),
    "--ack-wait-seconds",
    "600",
  );
  const ada = await gateway.client("ada");
  ada.send({
    type: "sendToGroup",
    group: "jobs",
    dataType: "text",
    data: name,
  });
  await publish(ada, "other");
  const page = await (
    await Browser.launch(gateway, { refusals: [401] })
  ).page();
  await page.goto(gateway.admin);
  await page.evaluate(axe.source);
  async function check(selector) {
    await page.waitForSelector(selector);
    for (const [colorScheme, width] of [
      ["dark", 360],
      ["light", 1280],
    ]) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      const { violations } = await page.evaluate(() =>
        globalThis.axe.run({ preload: false }),
      );
      assert.deepEqual(
        violations.map(
          ({ id, nodes }) =>
            `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`,
        ),
        [],
        selector,
      );
      assert.ok(
        (await page.evaluate(() => document.documentElement.scrollWidth)) <=
          width,
        selector,
      );
    }
    assert.equal(await page.locator("img").count(), 0);
    assert.doesNotMatch(await page.textContent("body"), /[\x1b\u202e]/);
  }
  await check("#key");
  await signIn(page, ADMIN_KEY);
  // Pause updates while axe runs.
  await page.click("#pause");
  await until(
    "all lists",
    async () => (await page.locator("table:visible").count()) >= 4,
  );
  await check(".tile");
  await page.getByText("All ended sessions").click();
  await check("select[aria-label=Reason]");
  await page.getByRole("link", { name: "Refused", exact: true }).click();
  await check("text=1 refusal");
  await page.getByRole("link", { name: "Subscriptions" }).click();
  await check("text=1 subscription");
  await (
    await Worker.connect(t, gateway, "W".repeat(128))
  ).settleNext("deadLetter", { reason: HOSTILE });
  await page.getByRole("link", { name: "WWW" }).click();
  await page.getByLabel("State").selectOption("dead");
  await page.getByRole("button", { name: "<img" }).click();
  await check("dialog[aria-label=Message]");
  await click(page, "Purge this message…");
  await check("dialog .solid[aria-disabled=false]");
  await click(page, "Cancel");
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: "Settings…" }).click();
  await check("dialog form");
  await page.keyboard.press("Escape");
  await page.keyboard.press("Escape");
  await page.getByRole("link", { name: "Groups" }).click();
  await page.getByRole("link", { name: "<img" }).click();
  await check("text=1 connection");
  await page.getByRole("link", { name: "<img src=x>\\u{202e}" }).click();
  await check("dialog .chips");
});

/** Signs in, and opens the dialog of a subscription. */
async function openSubscription(gateway, name, refusals = []) {
  const page = await openAdmin(gateway, "subscriptions", { refusals });
  await follow(page, name);
  return page;
}

/** Publishes the texts `job 1` and so on to the group `mail`. */
async function publishJobs(gateway, count) {
  const ada = await gateway.client("ada");
  for (let number = 1; number <= count; number++)
    ada.send({
      type: "sendToGroup",
      group: "mail",
      dataType: "text",
      data: `job ${number}`,
    });
  await publish(ada, "other");
}

/** The pattern of a row in the list of messages. */
const job = (number, rest = "0||") =>
  `job ${number}|…[.\\d]+|\\d+ \\w+|${rest}`;

test("the page shows each hub's refused requests, without their payloads", async (t) => {
  const gateway = await AdminGateway.start(t);
  const page = await (
    await Browser.launch(gateway, { refusals: [401] })
  ).page();
  await page.goto(gateway.admin);
  await signIn(page, ADMIN_KEY);
  await page.getByText("No hubs yet").waitFor();
  assert.ok(
    await page.getByText("Refused connections and requests").isHidden(),
  );

  const url = await clientUrl(gateway.endpoint, { userId: "ann", roles: [] });
  await publish(await JsonClient.connect(t, url), "news", 20);
  const publishes = "ann|chat|sendToGroup|news|Forbidden|.+|20|.+ ago";
  await expectRows(page, "Refused connections and requests", [publishes]);
  const bob = await gateway.client("bob", [], "shop");
  bob.send({ type: "subscribe", subscription: "jobs", credit: 1 });
  const subscribe =
    "bob|shop|subscribe|jobs|Forbidden|.*'oncewire.subscribe.jobs'.|1|.+ ago";
  await expectRows(page, "Refused connections and requests", [
    subscribe,
    publishes,
  ]);
  assert.doesNotMatch(await page.textContent("body"), /keeping up/);
  assert.doesNotMatch(JSON.stringify(await gateway.get("refusals")), /hello/);

  await page
    .getByRole("table", { name: "Refused connections and requests" })
    .getByRole("link", { name: "shop" })
    .click();
  await expectRows(page, "Refused connections and requests", [subscribe]);
  await page.getByRole("link", { name: "hub: shop" }).click();
  await page.getByRole("searchbox").fill("NEWS");
  await expectRows(page, "Refused connections and requests", [publishes]);
});

test("the page shows each subscription's backlog, and its messages by state", async (t) => {
  const gateway = await AdminGateway.start(t);
  const page = await (
    await Browser.launch(gateway, { refusals: [401, 404] })
  ).page();
  await page.goto(gateway.admin);
  await signIn(page, ADMIN_KEY);
  await page.getByText("No hubs yet").waitFor();
  assert.ok(await page.getByText("Fullest backlogs").isHidden());

  const create = (...args) => subscriptionCommand(gateway, "create", ...args);
  await create("unused", "--group", "old", "--backlog-bytes-max", "1000000");
  (await gateway.client("ada")).send({
    type: "sendToGroup",
    group: "old",
    dataType: "text",
    data: "x".repeat(150_000),
  });
  await create("mailer", "--group", "mail", "--ack-wait-seconds", "600");
  await publishJobs(gateway, 26);
  const worker = await Worker.connect(t, gateway, "mailer", { name: "w1" });
  await worker.settleNext("complete");
  await worker.settleNext("deadLetter", { reason: "no such user" });
  await worker.settleNext("abandon", { delaySeconds: 600, reason: "busy" });

  const expected = [
    "unused|chat|none|1|\\d+ \\w+|0|0|0|0|15%",
    "mailer|chat|1|22|\\d+ \\w+|1|1|1|0|0%",
  ];
  await page.getByRole("link", { name: "All subscriptions" }).click();
  await expectRows(page, "Subscriptions", expected);
  await page.getByRole("searchbox").fill("MAIL");
  await expectRows(page, "Subscriptions", [expected[1]]);

  await follow(page, "mailer");
  const firstPage = Array.from({ length: 10 }, (_, index) => job(5 + index));
  for (const [state, rows] of [
    ["dead", [job(2, "1|no such user|")]],
    ["delayed", [job(3, "1|busy|")]],
    ["leased", [job(4, "1||w1")]],
    ["waiting", firstPage],
  ]) {
    await page.getByLabel("State").selectOption(state);
    await expectRows(page, "Messages", rows);
  }
  await click(page, "Next", "Next");
  await expectRows(page, "Messages", [job(25), job(26)]);
  assert.ok(await page.getByRole("button", { name: "Next" }).isDisabled());
  await click(page, "Previous", "Previous");
  await expectRows(page, "Messages", firstPage);
  await subscriptionCommand(gateway, "delete", "mailer");
  await page.getByText("This subscription has been deleted.").waitFor();
});

test("an operator replays one dead letter and then all, purges, and changes a setting", async (t) => {
  const gateway = await AdminGateway.start(t);
  await subscriptionCommand(
    gateway,
    "create",
    "mailer",
    "--group",
    "mail",
    "--ack-wait-seconds",
    "600",
    "--backlog-max",
    "50",
  );
  await publishJobs(gateway, 4);
  const worker = await Worker.connect(t, gateway, "mailer");
  for (let settled = 0; settled < 3; settled++)
    await worker.settleNext("deadLetter");
  const show = async () =>
    JSON.parse(await subscriptionCommand(gateway, "show", "mailer", "--json"));
  const page = await openSubscription(gateway, "mailer", [400]);

  await click(page, "job 2", "Replay this message");
  await page.getByText("Replayed 1 message.").waitFor();
  await click(page, "Replay all…", "Yes, replay them");
  await page.getByText("Replayed 2 messages.").waitFor();
  await page.getByLabel("State").selectOption("waiting");
  await expectRows(page, "Messages", [job(2), job(1), job(3)]);

  await click(page, "Purge…");
  await page.keyboard.press("Enter");
  assert.equal(
    (await show()).waiting,
    3,
    "a second key press confirms nothing",
  );
  await click(page, "Yes, drop them");
  await page.getByText("Purged 3 messages.").waitFor();

  await publishJobs(gateway, 1);
  await expectRows(page, "Messages", [job(1)]);
  await click(page, "job 1", "Purge its group…", "Yes, drop them");
  await page.getByText("Purged the group's waiting messages.").waitFor();
  await page.getByText("No message is waiting.").waitFor();

  await click(page, "Settings…");
  await page.getByLabel("Attempts").fill("0");
  await click(page, "Save");
  await page.getByText("'Attempts' must be between").waitFor();
  await subscriptionCommand(
    gateway,
    "update",
    "mailer",
    "--outstanding-max",
    "7",
  );
  await page.getByLabel("Attempts").fill("3");
  await page.getByLabel("Backlog length limit").fill("");
  await page.getByLabel("Rate limit").fill("0.5");
  await click(page, "Save");
  await page.getByText("The settings are saved.").waitFor();
  await page.getByText("limited to 0.5 a second").waitFor();
  const { deliveriesMax, backlogMax, outstandingMax, ackWaitSeconds, leased } =
    await show();
  assert.deepEqual(
    [deliveriesMax, backlogMax, outstandingMax, ackWaitSeconds, leased],
    [3, undefined, 7, 600, 1],
  );
});

test("an operator finds the group that stalls an ordered subscription, purges it, pauses the subscription, and sets a delay", async (t) => {
  const gateway = await AdminGateway.start(t);
  const rest = async (method, path, json) =>
    (await fetchRest(gateway, method, `chat/${path}`, { json })).body;
  const show = () => rest("GET", "subscriptions/mailer");
  await rest("PUT", "subscriptions/mailer", {
    groups: ["mail.*"],
    ordered: true,
    ackWaitSeconds: 600,
  });
  const page = await openSubscription(gateway, "mailer");
  await page.getByText("One message of each group at a time").waitFor();

  await click(page, "Pause deliveries");
  await page.getByText("Workers get no new leases").waitFor();
  await page.locator("tr", { hasText: /mailer.*paused/ }).waitFor();
  assert.equal((await show()).paused, true);
  await click(page, "Resume deliveries");
  await page.getByText("Deliveries go on.").waitFor();
  assert.equal((await show()).paused, false);

  const messages = Array(100).fill({ group: "mail.<b>", data: 1 });
  for (let sent = 0; sent <= 100_000; sent += messages.length)
    await rest("POST", ":transaction", { messages });
  await Worker.connect(t, gateway, "mailer", { credit: 2 });
  await page.getByText("The group with the most is mail.<b>.").waitFor();
  await page.getByText("99,999 waiting messages behind").waitFor();
  assert.match(
    await subscriptionCommand(gateway, "show", "mailer"),
    /held: 99,999\n {2}blocking-group: mail\.<b>\n/,
  );
  await click(page, "Purge the blocking group…", "Yes, drop them");
  await page.getByText("Purged the group's waiting messages.").waitFor();
  assert.equal((await show()).held, 0);
  await page.getByText("No message is waiting.").waitFor();

  await click(page, "Settings…");
  await page.getByLabel("Delay after publishing").fill("90");
  await click(page, "Save");
  await page.getByText("A message is due 90 s after its publish.").waitFor();
});

test("the page reports lost messages, and gives them up", async (t) => {
  const data = await temporaryFolder(t);
  const options = {
    args: ["--data-dir", data],
    toml: "hubs.chat.log_retention_seconds = 3600",
  };
  const before = await AdminGateway.start(t, options);
  await publishJobs(before, 3);
  await createWithPages(before, "mailer", "mail");
  await before.daemon.stop();
  await rm(`${data}/hubs/chat/pages`, { recursive: true });
  const page = await openSubscription(
    await AdminGateway.start(t, options),
    "mailer",
    [409],
  );
  await page.getByText("3 lost").waitFor();
  await page.getByText("Some of these messages are lost").waitFor();
  await click(page, "Give up lost messages…", "Yes, drop them");
  await page.getByText("Purged 3 messages.").waitFor();
  await page.getByText("No message is waiting.").waitFor();
});

test("the link that dev prints needs no key, and the page says when the API is off", async (t) => {
  const [dev, off] = [
    await DevGateway.start(t, { store: "memory" }),
    await AdminGateway.start(t, { key: null }),
  ];
  const page = await (await Browser.launch(dev, { refusals: [404] })).page();
  const link = await until("the link", () =>
    dev.lines.find((line) => line.startsWith("admin page:")),
  );
  const response = await page.goto(link.split(" ").at(-1));
  assert.match(
    response.headers()["content-security-policy"],
    /^default-src 'none'; script-src 'self';.*frame-ancestors 'none'; require-trusted-types/,
  );
  await page.getByText("No hubs yet").waitFor();
  await page.goto(off.admin);
  await page.getByText("The admin API is disabled. Set admin_key").waitFor();
});
