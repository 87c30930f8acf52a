/** Operates the demo's chat in a Playwright page. */
import assert from "node:assert/strict";

import { until } from "../../tools/js/waiting.js";
import { importModule } from "./bundle.js";

const { ANSWER } = await importModule("chat/answer_bot.ts");

export async function enter(browser, gateway, user, room) {
  const page = await browser.page();
  await page.goto(new URL("#chat", gateway.origin).href);
  await page.fill("#chat-user", user);
  await page.fill("#chat-room", room);
  await page.click("#chat-enter");
  await page.waitForSelector('.room-state[data-open="true"]');
  return page;
}

export async function say(page, text) {
  await page.fill("#chat-text", text);
  await page.press("#chat-text", "Enter");
}

/** Waits until the page lists exactly these members. */
export function members(page, names) {
  return until(
    `the members ${names}`,
    async () =>
      `${await page.locator(".members li").allTextContents()}` === `${names}`,
  );
}

/** Waits until the answer has at least `count` words. */
export function words(page, count) {
  return until(
    `${count} words`,
    async () =>
      (await page.textContent(".answer span")).trim().split(/\s+/).length >=
      count,
  );
}

/**
 * Stops the page's `Date.now()`, also across reloads. The bot publishes by that clock, so the answer can't end before the
 * test is ready. Returns a function that advances it by some seconds.
 */
export async function stopClock(page) {
  await page.addInitScript(
    () => (Date.now = () => Number(sessionStorage.getItem("now"))),
  );
  await page.reload();
  return (seconds) =>
    page.evaluate(
      (ms) => sessionStorage.setItem("now", Date.now() + ms),
      seconds * 1000,
    );
}

/** Waits for the end of the page's only answer, and asserts that it has each word once and in order. */
export async function assertWholeAnswer(page) {
  await page.waitForSelector('.answer:not([data-state="streaming"])');
  assert.deepEqual(await page.locator(".answer span").allTextContents(), [
    ANSWER,
  ]);
  assert.equal(await page.getAttribute(".answer", "data-state"), "complete");
}
