/** The lab's faults that exceed a session's limits, in a group with history and in one without. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";
import { LabPage } from "../support/lab_page.js";

/** Presses a fault's button, checks what both faults have in common, and returns what the two sides show. */
async function exceed(t, fault, label) {
  const gateway = await DevGateway.start(t);
  // On a slow machine, the stalled socket is gone before the page releases it.
  const browser = await Browser.launch(gateway, { refusals: [404] });
  const lab = await LabPage.open(browser, gateway.origin, "lab-limits");
  const { page } = lab;
  await page.getByRole("button", { name: label }).press("Enter");
  const story = await lab.judged();

  const kept = await sideOf(page, "kept");
  const plain = await sideOf(page, "plain");
  assert.match(plain.steps, /reports a gap\.$/);
  assert.ok(plain.missed >= plain.published, plain.verdict);
  const missed = kept.missed + plain.missed;
  assert.ok(
    story.endsWith(
      `· ${missed} missed with a notice · none lost silently · 0 duplicated`,
    ),
    story,
  );
  assert.equal(await lab.total("missed"), missed);
  assert.equal(await lab.total("lost"), 0);
  await page.waitForSelector(`#fault-${fault}[aria-disabled="false"]:focus`);

  // The lab's own clients have the usual limits, and their next fault is not blamed.
  await lab.press("cut");
  await until("the cut's outcome", async () =>
    /cut off .* 0 lost · 0 duplicated$/.test(await lab.story()),
  );
  assert.match(await page.textContent(".story"), /This time, every message/);
  return { kept, plain };
}

/** Reads one side, whose session must have ended with 1008. */
async function sideOf(page, name) {
  const side = page.locator(`#limits-${name}`);
  const steps = (await side.locator("li").allTextContents()).join("\n");
  assert.match(steps, /has ended the session.*\n.*close code 1008/);
  const verdict = await side.locator("b").textContent();
  return {
    steps,
    verdict,
    level: await side.locator("meter").evaluate(({ value }) => value),
    published: Number(/After (\d+) message/.exec(steps)[1]),
    missed: Number(/^(\d+) missed/.exec(verdict)?.[1] ?? 0),
  };
}

test("an overflow fills the outbox, and history brings back only the newest messages", async (t) => {
  const { kept, plain } = await exceed(t, "overflow", "Overflow its buffer");
  assert.deepEqual([kept.level, plain.level], [100, 100]);
  const newest = Number(
    /reports a gap.*\n.*the newest (\d+)/.exec(kept.steps)[1],
  );
  assert.equal(kept.missed + newest, kept.published);
});

test("a subscriber that stays away too long catches up from history, or reports a gap", async (t) => {
  const { kept } = await exceed(t, "away", "Stay away too long");
  assert.ok(kept.level < 100, `${kept.level} in the outbox`);
  assert.doesNotMatch(kept.steps, /gap/);
  assert.match(kept.steps, RegExp(`gives it all ${kept.published} messages`));
  assert.equal(kept.verdict, "It caught up. Every message arrived once.");
});
