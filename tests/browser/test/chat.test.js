/**
 * The chat between two pages: messages, history, members and streamed answers.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import {
  assertWholeAnswer,
  enter,
  members,
  say,
  stopClock,
  words,
} from "../support/chat_page.js";
import { DevGateway } from "../support/gateway.js";

/** The ticks beside a page's own message. */
function ticks(page, text) {
  return page.locator(".sayings .mine", { hasText: text }).locator(".ticks");
}

test("a message's ticks change from acknowledged to received when another user gets it", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const ada = await enter(browser, gateway, "Ada", "lobby");

  await say(ada, "Is anybody there?");
  await ticks(ada, "Is anybody there?")
    .locator('xpath=self::*[@data-step="acknowledged"]')
    .waitFor();

  const grace = await enter(browser, gateway, "Grace", "lobby");
  await say(ada, "<b>And now?</b>");
  await ticks(ada, "And now?")
    .locator('xpath=self::*[@data-step="received"]')
    .waitFor();
  assert.match(await ticks(ada, "And now?").textContent(), /received by Grace/);
  assert.deepEqual(await grace.locator(".sayings li").allTextContents(), [
    "AdaIs anybody there?",
    "You entered here",
    "Ada<b>And now?</b>",
  ]);

  await say(grace, "I am.");
  await ticks(grace, "I am.")
    .locator('xpath=self::*[@data-step="received"]')
    .waitFor();
  assert.equal(
    await ada.locator(".sayings .theirs span").textContent(),
    "I am.",
  );

  // History brings the receipts too.
  await ada.reload();
  await ada.waitForSelector(".history-end");
  assert.deepEqual(await ada.locator(".sayings li > span").allTextContents(), [
    "Is anybody there?",
    "<b>And now?</b>",
    "I am.",
  ]);
  assert.match(
    await ticks(ada, "And now?").textContent(),
    /received by Grace$/,
  );
});

test("a second tab joins under another name, and receives messages written during a stall", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const zoe = await enter(browser, gateway, "Zoe", "train");
  const [other] = await Promise.all([
    zoe.waitForEvent("popup"),
    zoe.click("#chat-invite"),
  ]);
  assert.match(
    await other.textContent('.room-state[data-open="true"]'),
    /^You are (?!Zoe).* in train/,
  );
  await Promise.all([
    zoe.waitForResponse("**/stall"),
    zoe.click("#chat-tunnel"),
  ]);
  await say(zoe, "It is dark here");
  // The gateway logs a stall when it is over.
  await gateway.fault("stall");
  await ticks(zoe, "It is dark here").locator("text=received by").waitFor();
  assert.deepEqual(
    await other.locator(".sayings .theirs span").allTextContents(),
    ["It is dark here"],
  );
  await zoe.waitForSelector('#chat-tunnel[aria-disabled="false"]');
  await zoe.click("#chat-leave");
  await zoe.waitForSelector("#chat-user:focus");
});

test("rooms are separate", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const ada = await enter(browser, gateway, "Ada", "lobby");
  const linus = await enter(browser, gateway, "Linus", "lobby!presence");
  const grace = await enter(browser, gateway, "Grace", "lobby");
  await say(ada, "Only for the lobby");
  await grace.locator(".sayings .theirs").waitFor();
  await say(linus, "Only for the other room");
  await ticks(linus, "Only for the other room")
    .locator('xpath=self::*[@data-step="acknowledged"]')
    .waitFor();
  await members(linus, ["Linus"]);
  assert.equal(await linus.locator(".sayings .theirs").count(), 0);
  assert.equal(await ada.locator(".sayings .theirs").count(), 0);
});

test("the members follow joins and leaves, also across a killed gateway", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const ada = await enter(browser, gateway, "Ada", "lobby");
  await members(ada, ["Ada"]);
  const grace = await enter(browser, gateway, "Grace", "lobby");
  for (const page of [ada, grace]) await members(page, ["Ada", "Grace"]);

  await gateway.restart();
  const ken = await enter(browser, gateway, "Ken", "lobby");
  for (const page of [ada, grace, ken])
    await members(page, ["Ada", "Grace", "Ken"]);

  await grace.click("#chat-leave");
  await members(ada, ["Ada", "Ken"]);
  await ken.goto("about:blank");
  await members(ada, ["Ada"]);
});

test("a streamed answer survives a cut socket, a reload and a killed gateway", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const ada = await enter(browser, gateway, "Ada", "lobby");
  const advance = await stopClock(ada);
  await ada.click("#chat-ask");
  await advance(2);
  await words(ada, 17);
  assert.match(await ada.textContent(".answer b"), /canned text/);

  await ada.click("#chat-cut");
  await until(
    "the cuts of reader and bot",
    () => gateway.faults("cut").length === 2,
  );
  await advance(2);
  await words(ada, 34);

  await Promise.all([ada.waitForEvent("load"), ada.click("#chat-reload")]);
  await words(ada, 34);
  assert.equal(
    await ada.textContent(".answer small"),
    "streaming · 34 parts from history",
  );
  await advance(2);
  await words(ada, 51);

  // A duplicated tab gets a copy of the first one's storage, but must not take over its bot.
  const [other] = await Promise.all([
    ada.waitForEvent("popup"),
    ada.evaluate(() => void window.open(location.href)),
  ]);
  await words(other, 51);
  assert.ok(await other.isEnabled("#chat-ask"));

  // The page is offline so briefly that polling for it could miss it.
  await ada.locator(".room-state").evaluate((state) => {
    const observer = new MutationObserver(() => {
      if (state.dataset.open === "false") state.dataset.wasOffline = "";
    });
    observer.observe(state, { attributeFilter: ["data-open"] });
  });
  await ada.click("#chat-kill");
  await advance(2);
  await ada.waitForSelector(".room-state[data-was-offline]");
  await advance(60);
  for (const page of [ada, other]) await assertWholeAnswer(page);
  await ada.waitForSelector('#chat-ask[aria-disabled="false"]');
});

test("an answer that is lost with the gateway's memory is shown as interrupted, above a notice of the gap", async (t) => {
  const gateway = await DevGateway.start(t, { durability: "memory" });
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const ada = await enter(browser, gateway, "Ada", "lobby");
  await stopClock(ada);
  await ada.click("#chat-ask");
  await words(ada, 1);
  await ada.click("#chat-kill");
  await ada.waitForSelector('.answer[data-state="interrupted"]');
  await ada.waitForSelector('#chat-ask[aria-disabled="false"]');
  await members(ada, ["Ada"]);

  await say(ada, "Back again");
  await ada.waitForSelector(".answer + .gap ~ .mine");
  assert.deepEqual(await ada.locator(".sayings .gap").allTextContents(), [
    "Some messages may be missing here",
  ]);
});

test("a reload keeps the user's name although its lock is still held", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway);
  const ada = await enter(browser, gateway, "Ada", "lobby");
  // This page stands in for a previous page that a busy machine is slow to unload.
  await enter(browser, gateway, "Ada", "kitchen");
  await ada.reload();
  assert.equal(
    await ada.textContent('.room-state[data-open="true"]'),
    "You are Ada in lobby.",
  );
});
