/** The demo page's addresses, and the buttons of its chat and workers: the keyboard's focus, and double clicks. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Browser } from "../support/browser.js";
import { enter, say, stopClock } from "../support/chat_page.js";
import { DevGateway } from "../support/gateway.js";

const IS_IN = '.room-state[data-open="true"]';

async function scene(t) {
  const gateway = await DevGateway.start(t, { durability: "memory" });
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  return { gateway, browser };
}

/** Clicks as the second half of a double click does, whose first half has put this button under the pointer. */
async function clickAgain(page, button) {
  await page.hover(button);
  await page.mouse.down({ clickCount: 2 });
  await page.mouse.up({ clickCount: 2 });
}

test("an address that names a property of every object opens the lab", async (t) => {
  const { gateway, browser } = await scene(t);
  for (const name of ["constructor", "__proto__"]) {
    const page = await browser.page();
    await page.goto(`${gateway.origin}/#${name}`);
    assert.equal(await page.locator(".lab").count(), 1);
    await page.close();
  }
});

test("a button of the chat keeps the focus while it is disabled", async (t) => {
  const { gateway, browser } = await scene(t);
  const page = await enter(browser, gateway, "Ada", "lobby");
  await stopClock(page);
  await page.waitForSelector(IS_IN);
  await page.press("#chat-ask", "Enter");
  await page.waitForSelector(".answer");
  assert.ok(await page.isDisabled("#chat-ask"));
  assert.equal(await page.locator("#chat-ask:focus").count(), 1);

  // This button is hidden until the gateway's status has arrived, and `press` does not wait for that.
  await page.waitForSelector("#chat-kill");
  await page.press("#chat-kill", "Enter");
  await page.waitForSelector(".gap");
  assert.equal(await page.locator("#chat-kill:focus").count(), 1);
});

test("a double click in the chat acts once", async (t) => {
  const { gateway, browser } = await scene(t);
  const page = await enter(browser, gateway, "Ada", "lobby");
  await clickAgain(page, "#chat-leave");
  assert.ok(await page.isVisible(IS_IN));
  await page.click("#chat-leave");
  await clickAgain(page, "#chat-enter");
  assert.ok(await page.isVisible("#chat-enter"));
  await page.dblclick("#chat-enter");
  await page.waitForSelector(IS_IN);

  await page.dblclick("#chat-invite");
  const requests = [];
  page.on("request", (request) => requests.push(request.url()));
  await page.dblclick("#chat-cut");
  await say(page, "Hello");
  await page.waitForSelector('[data-step="received"]');
  assert.equal(requests.filter((url) => url.endsWith("/cut")).length, 1);
  assert.equal(browser.context.pages().length, 2);
});

test("the second click of a double click asks the workers nothing", async (t) => {
  const { gateway, browser } = await scene(t);
  const page = await browser.page();
  await page.goto(`${gateway.origin}/#workers`);
  await clickAgain(page, "#workers-ask");
  assert.equal(await page.getAttribute(".story-box", "data-state"), "idle");
});
