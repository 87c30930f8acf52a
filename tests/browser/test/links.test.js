/** The demo's links to the admin page and to the documentation. */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { get } from "node:http";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { ADMIN_KEY, AdminGateway } from "../../operations/support/admin.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

const DEMO = ["--store", "memory", "--demo"];

/** Clicks a link of the header, and returns the tab that it opens. */
async function follow(page, name) {
  const [tab] = await Promise.all([
    page.waitForEvent("popup"),
    page.getByRole("link", { name }).click(),
  ]);
  return tab;
}

/** Checks that the link to the documentation leads to the names of pages that exist. */
async function assertNamesPages(page) {
  await page.getByRole("link", { name: "Docs" }).click();
  await page.getByRole("heading", { name: "Documentation" }).waitFor();
  const files = await page.locator(".docs dd").allTextContents();
  assert.ok(files.includes("docs/index.md"));
  for (const file of files)
    assert.ok(existsSync(repositoryFile(file)), `${file} does not exist`);
}

/** Returns the links that a gateway gives to a browser which knows it as `host`. */
function linksFor({ endpoint }, host = new URL(endpoint).host) {
  return new Promise((resolve, reject) => {
    get(`${endpoint}/demo/links`, { headers: { host } }, (response) =>
      resolve(json(response)),
    ).on("error", reject);
  });
}

test("under dev, the links lead to the admin page and to the documentation", async (t) => {
  const gateway = await DevGateway.start(t, { store: "memory" });
  const page = await (await Browser.launch(gateway)).page();
  await page.goto(`${gateway.origin}/#chat`);
  const admin = await follow(page, "Admin");
  await admin.getByText("All connections").waitFor();
  await assertNamesPages(page);
});

test("under serve --demo, they do too", async (t) => {
  const gateway = await AdminGateway.start(t, { args: DEMO });
  const page = await (await Browser.launch(gateway)).page();
  await page.goto(`${gateway.endpoint}/#chat`);
  const admin = await follow(page, "Admin");
  await admin.fill("#key", ADMIN_KEY);
  await admin.keyboard.press("Enter");
  await admin.getByText("All connections").waitFor();
  await assertNamesPages(page);
});

test("a packaged gateway without an admin page links only to its documentation", async (t) => {
  const gateway = await AdminGateway.start(t, { args: DEMO, key: null });
  const page = await (await Browser.launch(gateway)).page();
  // Only scripts/package builds a gateway that has this URL.
  const docs = `${gateway.endpoint}/licenses.txt`;
  const links = { ...(await linksFor(gateway)), docs };
  await page.route("**/demo/links", (route) => route.fulfill({ json: links }));
  await page.goto(`${gateway.endpoint}/#chat`);
  await page.waitForSelector("#docs-link[target]");
  assert.equal(await page.getByRole("link", { name: "Admin" }).count(), 0);
  await (await follow(page, "Docs")).waitForURL(docs);
});

test("an admin listener on all addresses is linked on loopback, and not for other machines", async (t) => {
  const port = await freePort();
  const gateway = await Gateway.start(t, {
    args: ["--demo", "--admin-listen", `0.0.0.0:${port}`],
    toml: `admin_key = "${ADMIN_KEY}"\npublic_urls = ["http://demo.example"]`,
  });
  const local = await linksFor(gateway);
  assert.equal(local.admin, `http://127.0.0.1:${port}/admin/`);
  const remote = await linksFor(gateway, "demo.example");
  assert.equal(remote.admin, null);
});
