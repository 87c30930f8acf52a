/**
 * The chat between two pages.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

async function enter(browser, gateway, user, room) {
  const page = await browser.page();
  await page.goto(`${gateway.origin}/#chat`);
  await page.fill("#chat-user", user);
  await page.fill("#chat-room", room);
  await page.click("#chat-enter");
  await page.waitForSelector('.room-state[data-open="true"]');
  return page;
}

async function say(page, text) {
  await page.fill("#chat-text", text);
  await page.press("#chat-text", "Enter");
}

/** The ticks beside a page's own message. */
function ticks(page, text) {
  return page.locator(".sayings .mine", { hasText: text }).locator(".ticks");
}

test("a message's ticks change from acknowledged to received when another user gets it", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const ada = await enter(browser, gateway, "Ada", "lobby");

  await say(ada, "Is anybody there?");
  await ticks(ada, "Is anybody there?").locator('xpath=self::*[@data-step="acknowledged"]').waitFor();

  const grace = await enter(browser, gateway, "Grace", "lobby");
  await say(ada, "<b>And now?</b>");
  await ticks(ada, "And now?").locator('xpath=self::*[@data-step="received"]').waitFor();
  assert.match(await ticks(ada, "And now?").textContent(), /received by Grace/);
  assert.equal(await grace.locator(".sayings .theirs span").textContent(), "<b>And now?</b>");

  await say(grace, "I am.");
  await ticks(grace, "I am.").locator('xpath=self::*[@data-step="received"]').waitFor();
  assert.equal(await ada.locator(".sayings .theirs span").textContent(), "I am.");
});

test("a second tab joins under another name, and receives messages written during a stall", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const zoe = await enter(browser, gateway, "Zoe", "train");
  const [other] = await Promise.all([zoe.waitForEvent("popup"), zoe.click("#chat-invite")]);
  assert.match(await other.textContent('.room-state[data-open="true"]'), /^You are (?!Zoe).* in train/);
  await Promise.all([zoe.waitForResponse("**/stall"), zoe.click("#chat-tunnel")]);
  await say(zoe, "It is dark here");
  // The gateway logs a stall when it is over.
  await gateway.fault("stall");
  await ticks(zoe, "It is dark here").locator("text=received by").waitFor();
  assert.deepEqual(await other.locator(".sayings .theirs span").allTextContents(), ["It is dark here"]);
  await zoe.waitForSelector("#chat-tunnel:enabled");
  await zoe.click("#chat-leave");
  await zoe.waitForSelector("#chat-user:focus");
});

test("rooms are separate", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const ada = await enter(browser, gateway, "Ada", "lobby");
  const linus = await enter(browser, gateway, "Linus", "kitchen");
  const grace = await enter(browser, gateway, "Grace", "lobby");
  await say(ada, "Only for the lobby");
  await grace.locator(".sayings .theirs").waitFor();
  await say(linus, "Only for the kitchen");
  await ticks(linus, "Only for the kitchen").locator('xpath=self::*[@data-step="acknowledged"]').waitFor();
  assert.equal(await linus.locator(".sayings .theirs").count(), 0);
  assert.equal(await ada.locator(".sayings .theirs").count(), 0);
});
