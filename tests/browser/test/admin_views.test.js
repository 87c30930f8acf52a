/** What the admin page's views show: why a user gets nothing, every table at every width, and a cluster. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { AdminGateway, publish } from "../../operations/support/admin.js";
import { clientUrl } from "../../tools/js/client.js";
import { JsonClient, refusal } from "../../tools/js/json_client.js";
import {
  Mailer,
  click,
  expectDialogs,
  expectRows,
  follow,
  openAdmin,
} from "../support/admin_page.js";

const REFUSED = "Refused connections and requests";

/** The columns without which a table is of no use. */
const KEY_COLUMNS = {
  [REFUSED]: ["User", "Request", "Reason", "Last"],
  "Fullest backlogs": ["Subscription", "Waiting", "Dead letters", "Backlog"],
  "Fullest outboxes": ["User", "State", "Outbox"],
  "Recently ended": ["User", "Reason"],
  Hubs: ["Hub", "Sessions"],
  "Largest groups": ["Group", "Members"],
  "Delivery audit": ["Hub", "Sums"],
  Gateways: ["Gateway", "Health"],
  Connections: ["User", "State", "Outbox"],
  Groups: ["Group", "Hub", "Members"],
  Subscriptions: ["Subscription", "Waiting", "Dead letters", "Backlog"],
  "Recently ended sessions": ["User", "Reason", "Undelivered"],
  Messages: ["Data", "Attempts", "Reason"],
};

/** Runs in the page. Describes each key cell of the tables' first rows that is hidden, cut off or off the screen. */
function unreadableCells(tables, keyColumns) {
  const faults = [];
  for (const table of tables) {
    const titles = [...table.rows[0].cells].map((cell) => cell.textContent);
    for (const title of keyColumns[table.ariaLabel]) {
      const cell = table.rows[1].cells[titles.indexOf(title)];
      const { width, right } = cell.getBoundingClientRect();
      const parts = [cell, ...cell.children];
      const isCut = parts.some(
        (part) => part.scrollWidth > part.clientWidth + 1,
      );
      if (width === 0 || right > innerWidth || isCut)
        faults.push(`${table.ariaLabel}: ${title} at ${innerWidth} pixels`);
    }
  }
  return faults;
}

function field(page, title) {
  return page.locator(`dt:text-is("${title}") + dd`);
}

/** Closes the outermost dialog, once an action has closed the others. */
async function goBack(page) {
  await expectDialogs(page, 1);
  await click(page, "Back");
}

test("the page says why a user gets nothing", async (t) => {
  const gateway = await AdminGateway.start(t);
  const { endpoint } = gateway;
  const roles = ["webpubsub.joinLeaveGroup.news"];
  const url = await clientUrl(endpoint, { userId: "rita", roles });
  await (await JsonClient.connect(t, url)).connected();
  const page = await openAdmin(gateway, "connections");
  await page.locator("td.first").getByText("rita").click();
  await field(page, "Roles").getByText(roles[0]).waitFor();
  const token = new URL(url).searchParams.get("access_token");
  const { exp } = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
  const expiry = field(page, "Token expiry").locator("time");
  assert.equal(Date.parse(await expiry.getAttribute("datetime")), exp * 1000);

  await click(page, "Revoke tokens…", "Yes, revoke them");
  await field(page, "Token").getByText("revoked").waitFor();
  await refusal(url);
  await refusal(
    await clientUrl(endpoint, { userId: "erin", expirationTimeInMinutes: -10 }),
  );
  await refusal(
    await clientUrl(endpoint, {
      userId: "sam",
      key: "another key, of at least 32 bytes",
    }),
  );
  await goBack(page);
  await follow(page, "Refused");
  for (const [user, reason] of [
    ["rita", "has been revoked"],
    ["erin", "has expired"],
    ["unknown", "is not signed with"],
  ]) {
    const hasText = new RegExp(`^${user}.*connect.*HTTP 401.*${reason}`);
    await page.locator("tr", { hasText }).waitFor();
  }
});

test("a revoked session ends as revoked, and the focus stays in its table", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: "session_retention_seconds = 1",
  });
  await gateway.client("rita");
  const page = await openAdmin(gateway, "connections");
  await page.locator("td.first > *", { hasText: "rita" }).focus();
  await gateway.ask("hubs/chat/users/rita/:revokeTokens", {
    method: "POST",
    json: {},
  });
  await page
    .locator("main :focus", { hasText: "No clients are connected." })
    .waitFor();
  await follow(page, "Ended");
  await expectRows(page, "Recently ended sessions", [
    "rita|.*|Token revoked|.*",
  ]);
});

test("a queue's backlog shows the fuller of its two limits", async (t) => {
  const gateway = await AdminGateway.start(t);
  await Mailer.create(gateway, { jobs: 5, backlogMax: 5 });
  const page = await openAdmin(gateway, "subscriptions");
  await expectRows(page, "Subscriptions", ["mailer|.*|100%"]);
  await follow(page, "mailer");
  await field(page, "Backlog").getByText("5 of 5 messages").waitFor();
});

test("every table shows its key columns from 320 to 1,280 pixels", async (t) => {
  const [gateway] = await AdminGateway.cluster(t, ["gateway-1"]);
  await Mailer.create(gateway, { jobs: 1, dead: 1 });
  const ada = await gateway.client("ada", ["newsroom"]);
  await publish(ada, "newsroom");
  await (await gateway.client("margaret")).close();
  await refusal(
    await clientUrl(gateway.endpoint, {
      userId: "margaret",
      expirationTimeInMinutes: -10,
    }),
  );
  const page = await openAdmin(gateway, "overview");
  const faults = [];
  const seen = new Set();

  async function check(tableCount) {
    const tables = page.locator("table:visible");
    await tables.nth(tableCount - 1).waitFor();
    for (const table of await tables.all())
      seen.add(await table.getAttribute("aria-label"));
    for (const width of [
      320, 390, 480, 600, 768, 915, 1024, 1100, 1180, 1280,
    ]) {
      await page.setViewportSize({ width, height: 800 });
      faults.push(...(await tables.evaluateAll(unreadableCells, KEY_COLUMNS)));
    }
  }
  await check(8);
  for (const view of [
    "Connections",
    "Groups",
    "Refused",
    "Ended",
    "Subscriptions",
  ]) {
    await follow(page, view);
    await page.locator(".total:not(:empty)").waitFor();
    await page.locator("nav [aria-current]", { hasText: view }).waitFor();
    await check(1);
  }
  await page.locator("td.first").getByText("mailer").click();
  await check(2);
  assert.deepEqual(faults, []);
  assert.deepEqual(seen, new Set(Object.keys(KEY_COLUMNS)));
});

test("in a cluster, one gateway's page shows the others, and acts on their sessions and on queues", async (t) => {
  const [one, two] = await AdminGateway.cluster(t, ["one", "two"]);
  await one.client("ada", ["news"]);
  const bob = await two.client("bob", ["news"]);
  await Mailer.create(two, { jobs: 2, dead: 2 });
  const page = await openAdmin(one, "overview", { refusals: [404] });
  await page.getByRole("heading", { name: "Cluster, seen from one" }).waitFor();
  await expectRows(page, "Gateways", ["one|ready|.*", "two|ready|.*"]);
  await expectRows(page, "Largest groups", ["news|chat|2"]);

  await follow(page, "mailer");
  await click(page, "job 1", "Replay this message");
  await page.getByText("1 dead, 0 completed, 1 replayed").waitFor();
  await goBack(page);

  await follow(page, "news");
  await expectRows(page, "Connections", [
    "ada|.*|connected|.*",
    "bob|.*|on two|.*",
  ]);
  await follow(page, "bob");
  await field(page, "Connected")
    .getByText("no socket on this gateway")
    .waitFor();
  await field(page, "Roles").getByText("webpubsub.sendToGroup").waitFor();
  await field(page, "Token expiry").locator("time").waitFor();
  await click(page, "Close connection…", "Yes, close it");
  assert.equal(await bob.closed(), 1000);
  await field(page, "State").getByText("ended").waitFor();
  await goBack(page);

  await two.daemon.stop();
  await follow(page, "Overview");
  await expectRows(page, "Gateways", ["one|ready|.*", "two|(?!ready).*"]);
});
