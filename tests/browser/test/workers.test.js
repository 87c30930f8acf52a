/** The demo page's workers: whichever is killed or frozen in mid-answer, one answer arrives. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

async function visit(browser, gateway) {
  const page = await browser.page();
  await page.goto(`${gateway.origin}/#workers`);
  return page;
}

/** Presses a button with the keyboard, once the reader has some words of this attempt. */
async function breakAttempt(page, attempt, button) {
  await page.focus(button);
  await page.waitForSelector(
    `.incidents li:nth-child(${attempt})[data-state="running"]`,
  );
  await page.waitForSelector(`${button}[aria-disabled="false"]`);
  await page.keyboard.press("Enter");
}

/** Waits for the verdict, and checks that the answer is whole and that `failed` attempts were cut short before it. */
async function assertOneAnswer(page, failed) {
  await page.waitForSelector('.story-box:not([data-state="running"])');
  assert.equal(
    await page.textContent(".story-box b"),
    "Exactly one answer is complete",
  );
  assert.equal(
    await page.textContent(".reply span"),
    await page.getAttribute(".reply p", "data-whole"),
  );
  assert.deepEqual(await page.locator(".incidents b").allTextContents(), [
    ...Array(failed).fill("Stale"),
    "complete",
  ]);
  assert.deepEqual(
    await page.locator(".totals dd").allTextContents(),
    [failed + 1, failed, 1].map(String),
  );
}

test("one answer arrives after a kill and after a freeze, and two visitors don't disturb each other", async (t) => {
  const gateway = await DevGateway.start(t, { store: "memory" });
  const browser = await Browser.launch(gateway);

  const kill = async (page) => {
    await page.click("#workers-ask");
    await breakAttempt(page, 1, "#workers-kill");
    await page.waitForSelector('[data-worker="killed"]');
    await assertOneAnswer(page, 1);
  };
  const freeze = async (page) => {
    await page.click("#workers-ask");
    await breakAttempt(page, 1, "#workers-freeze");
    await page.waitForSelector('[data-worker="frozen"]');
    await page.waitForSelector('.card:has-text("refused: Stale")');
    await assertOneAnswer(page, 1);
  };
  const pages = [await visit(browser, gateway), await visit(browser, gateway)];
  await Promise.all([kill(pages[0]), freeze(pages[1])]);
});

test("a gateway that has lost the queue is reported, and the next question is answered", async (t) => {
  // Without a data directory, the next process has another certificate.
  const gateway = await DevGateway.start(t, {
    store: "memory",
    scheme: "http",
  });
  const page = await visit(
    await Browser.launch(gateway, { breaksConnections: true }),
    gateway,
  );
  await page.click("#workers-ask");
  await page.waitForSelector('.reply[data-status="open"]');
  await gateway.restart();
  await page.waitForSelector('.story-box[data-state="failed"]');
  await page.click("#workers-ask");
  await assertOneAnswer(page, 0);
});
