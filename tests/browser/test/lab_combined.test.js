/** The lab's faults beyond a session's limits, when another fault happens in their midst. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";
import { LabPage } from "../support/lab_page.js";

/** Presses "Overflow its buffer", and holds both sides after their first 10 messages until `release` is called. */
async function beginOverflow(t, gatewayOptions) {
  const gateway = await DevGateway.start(t, gatewayOptions);
  const browser = await Browser.launch(gateway, {
    breaksConnections: true,
    refusals: [404],
  });
  await browser.context.clock.install();
  const lab = await LabPage.open(browser, gateway.origin, "lab-combined");
  // A reload would also count the lab's own messages that are still on their way.
  await lab.settle();
  let held = 0;
  let release;
  const released = new Promise((resolve) => (release = resolve));
  await lab.page.route("**/demo/outbox?*", async (route) => {
    held++;
    await released;
    await route.continue();
  });
  await lab.press("overflow");
  await until("the first messages of both sides", () => held === 2);
  return { lab, release };
}

test("an overflow survives a kill, and the verdict ends with its loss", async (t) => {
  const { lab, release } = await beginOverflow(t);
  await lab.press("kill");
  await lab.page.waitForSelector('.incidents [data-state="good"]');
  release();
  await lab.page.waitForSelector('.story-box[data-state="bad"]');
  const missed = await lab.total("missed");
  assert.match(
    await lab.story(),
    RegExp(`overflowed · ${missed} missed with a notice · none lost silently`),
  );

  // The counters survive a reload, which adds nothing but must explain them.
  await lab.page.reload();
  await lab.page.waitForSelector(".reload:not([hidden])");
  await assertReloadAdmits(lab, missed);
});

test("a reload in the midst of an overflow counts what the subscribers never got", async (t) => {
  const { lab } = await beginOverflow(t);
  await lab.page.reload();
  await lab.page.waitForSelector(".reload:not([hidden])");
  await assertReloadAdmits(lab, 20);
});

test("an overflow that times out counts what the subscribers never got", async (t) => {
  const { lab } = await beginOverflow(t, { durability: "memory" });
  await lab.page.clock.fastForward("01:00");
  await lab.page.waitForSelector('.incidents [data-state="failed"]');
  assert.equal(await lab.total("missed"), 20);
  assert.match(await lab.page.textContent("#limits-plain b"), /10 missed/);

  // This kill ends sessions. Its own count must not read as the total.
  await lab.press("kill");
  assert.match(
    await lab.page.textContent('.story-box[data-state="bad"]'),
    /killed.*This time: /s,
  );
});

async function assertReloadAdmits(lab, missed) {
  assert.equal(await lab.total("missed"), missed);
  assert.equal(await lab.total("lost"), 0);
  assert.match(await lab.story(), RegExp(`· ${missed} missed with a notice`));
  assert.match(
    await lab.page.textContent('.story-box[data-state="bad"]'),
    RegExp(`Earlier faults cost ${missed}\\smore`),
  );
}
