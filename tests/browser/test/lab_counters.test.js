/** The lab's counters and stories say what its subscribers really received, whatever has caused a loss. */
import assert from "node:assert/strict";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";

import { ProxyProcess } from "../../tools/js/proxy.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { deafenOnReload } from "../support/deaf_reload.js";
import { DevGateway } from "../support/gateway.js";
import { LabPage, PUBLISHERS } from "../support/lab_page.js";

async function scene(t, gatewayOptions, browserOptions) {
  const gateway = await DevGateway.start(t, gatewayOptions);
  const browser = await Browser.launch(gateway, {
    breaksConnections: true,
    ...browserOptions,
  });
  await browser.context.addInitScript(deafenOnReload);
  const lab = await LabPage.open(browser, gateway.origin, "lab-counters");
  return { gateway, browser, lab };
}

/** Returns the arguments for a gateway with these settings. */
async function configured(t, toml) {
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-lab-"));
  t.after(() => rm(folder, { recursive: true }));
  const file = path.join(folder, "oncewire.toml");
  await writeFile(file, toml);
  return ["--config", file];
}

/** Asserts that the page admits what S1 has missed, and shows nothing in green. */
async function assertAdmitsShortfall(lab) {
  await lab.settle();
  const missed = await lab.shortfall();
  assert.ok(missed > 0, "S1 has missed messages");
  assert.equal(await lab.page.locator(".totals .good").count(), 0);
  await lab.assertSpotless(missed);
  return missed;
}

test("a loss in a network outage is counted at once, and no later fault is blamed", async (t) => {
  const args = await configured(t, "session_retention_seconds = 2");
  const gateway = await DevGateway.start(t, { scheme: "http", args });
  const proxy = await ProxyProcess.start(t).open(gateway);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const page = await browser.page();
  // S1 gets its new session last, so that it misses what the publishers have kept.
  let letIn;
  const mayEnter = new Promise((resolve) => (letIn = resolve));
  await page.goto(proxy.endpoint);
  const lab = new LabPage(page);
  await lab.ready();
  await page.route("**/demo/negotiate", async (route) => {
    if (route.request().postDataJSON().user === "s1") await mayEnter;
    await route.continue();
  });
  const session = await lab.connectionId("S1");

  // A publish whose ack the cut swallows would be repeated in the next session.
  await lab.settle();
  await proxy.refuse();
  await proxy.strike("cut_rst");
  await lab.setRate(5);
  await until("the end of the session", async () => {
    const response = await fetch(
      `${gateway.origin}/demo/outbox?session=${session}`,
    );
    return (await response.json()).messages === null;
  });
  await proxy.refuse(0);
  const delivered = await lab.counter("S2", "delivered");
  await until(
    "messages without S1",
    async () => (await lab.counter("S2", "delivered")) > delivered + 3,
  );
  // Now no later message shows the loss, unless the page sends one.
  await lab.setRate(0);
  letIn();

  await until(
    "the new session",
    async () => (await lab.connectionId("S1")) !== session,
  );
  await until("a counted loss", async () => (await lab.total("missed")) > 0);
  const story = await lab.judged();
  const missed = await assertAdmitsShortfall(lab);
  assert.match(
    story,
    RegExp(`^Something broke .* ${missed} missed with a notice`),
  );
  await lab.press("cut");
  await until("the cut's outcome", async () =>
    /cut off .* 0 lost · 0 duplicated$/.test(await lab.story()),
  );
});

test("a message that vanishes without a notice is counted as lost silently", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const page = await browser.page();
  await browser.routeSockets(page, (socket) => {
    socket.connectToServer().onMessage((frame) => {
      // Only the official subscriber gets messages as text.
      if (typeof frame === "string" && frame.includes('"number":2}')) return;
      socket.send(frame);
    });
  });
  await page.goto(gateway.origin);
  const lab = new LabPage(page);
  await until(
    "both losses",
    async () => (await lab.total("lost")) === PUBLISHERS.length,
  );
  assert.match(
    await lab.judged(),
    /0 missed with a notice · [12] lost silently/,
  );
  assert.equal(await lab.total("missed"), 0);
});

test("what a reload makes the official client miss is in the totals, and the button keeps the focus", async (t) => {
  const { lab } = await scene(t);
  await lab.page.press("#fault-reload", "Enter");
  await lab.page.waitForSelector(".reload:not([hidden])");
  assert.equal(await lab.page.locator("#fault-reload:focus").count(), 1);
  const missed = await assertAdmitsShortfall(lab);
  assert.equal(
    await lab.page.textContent('[data-row="missed"] td'),
    String(missed),
  );
  assert.doesNotMatch(await lab.story(), /\b0 lost/);
});

test("an overflow counts every lost session, and blames neither the store nor a wait", async (t) => {
  const args = await configured(t, "outbox_messages_max = 200");
  const { lab } = await scene(t, { args });
  await lab.aim("S2");
  await lab.setRate(0);
  // The flood overflows S1 as well, which acknowledges only once a second.
  const session = await lab.connectionId("S1");
  await lab.press("flood");
  const story = await lab.judged();
  assert.notEqual(await lab.connectionId("S1"), session);
  const reconnects =
    (await lab.counter("S1", "resumed")) + (await lab.counter("S2", "resumed"));
  assert.match(story, RegExp(`· ${reconnects} sessions? lost and replaced`));
  assert.match(await lab.page.textContent(".story"), /buffer is full/);

  // A slow page can't fill the outbox within the button's 3 s.
  const stallUrl = "**/demo/faults/stall";
  await lab.page.route(stallUrl, (route) => {
    const body = route.request().postDataJSON();
    return route.continue({ postData: { ...body, milliseconds: 60_000 } });
  });
  const frozenSession = await lab.connectionId("S2");
  await Promise.all([lab.page.waitForResponse(stallUrl), lab.press("stall")]);
  // Any earlier, this rate would end the session of a slow page before the fault arrives.
  await lab.setRate(100);
  await until(
    "the overflow",
    async () => (await lab.connectionId("S2")) !== frozenSession,
  );
  await lab.setRate(0);
  const frozen = lab.page.locator('.incidents li:not([data-state="running"])', {
    hasText: "frozen",
  });
  const outcome = await frozen.textContent();
  assert.equal(await frozen.getAttribute("data-state"), "bad", outcome);
  assert.doesNotMatch(outcome, /waited at the gateway/);
});

test("a fault that is pressed twice runs once, and ends although nothing is published", async (t) => {
  const { gateway, lab } = await scene(t);
  await lab.setRate(0);
  await until("the gateway's boot id", () => lab.boot());
  for (const [index, fault] of ["cut", "kill"].entries()) {
    await lab.page
      .locator(`#fault-${fault}:not([aria-disabled="true"])`)
      .evaluate((button) => {
        button.click();
        button.click();
      });
    await lab.judged();
    const states = await lab.page
      .locator(".incidents li")
      .evaluateAll((items) => items.map(({ dataset }) => dataset.state));
    assert.deepEqual(states, Array(index + 1).fill("good"));
  }
  assert.equal(gateway.faults("restart").length, 1);
});

test("a tab that the chat opens has its own lab", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const page = await browser.page();
  const groupOf = (tab) =>
    tab.getAttribute('.lab[data-ready="true"]', "data-group");
  await page.goto(gateway.origin);
  const group = await groupOf(page);
  await page.goto(`${gateway.origin}/#chat`);
  await page.reload();
  await page.click("#chat-enter");
  const [other] = await Promise.all([
    page.waitForEvent("popup"),
    page.click("#chat-invite"),
  ]);
  await other.click('nav [href="#lab"]');
  assert.notEqual(await groupOf(other), group);
  await page.goto(`${gateway.origin}/#lab`);
  assert.equal(await groupOf(page), group, "a reload keeps the group");
});

test("on a phone, the sample's heading is not under the counters, and the sample mentions the certificate", async (t) => {
  const { lab } = await scene(t, {}, { viewport: { width: 390, height: 720 } });
  await lab.tour(3);
  await lab.page.getByRole("button", { name: "your own client" }).click();
  const verdict = await lab.page.locator(".verdict").boundingBox();
  const heading = await lab.page.locator(".own-client h2").boundingBox();
  assert.ok(heading.y >= verdict.y + verdict.height);
  assert.match(
    await lab.page.textContent(".own-client"),
    /NODE_EXTRA_CA_CERTS/,
  );
});
