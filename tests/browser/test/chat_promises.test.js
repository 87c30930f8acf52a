/**
 * What the chat promises: waiting messages, one order, whose message is whose, and a notice where history ends.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { enter, members, say } from "../support/chat_page.js";
import { DevGateway } from "../support/gateway.js";

const IS_IN = '.room-state[data-open="true"]';

async function scene(t) {
  const gateway = await DevGateway.start(t, { store: "memory" });
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  return { gateway, browser };
}

function texts(page, kind = "li") {
  return page.locator(`.sayings ${kind} > span`).allTextContents();
}

/** The first page sends a message. Waits until all pages have it, and so all earlier ones. */
async function sayToAll(text, ...pages) {
  await say(pages[0], text);
  await pages[0].waitForSelector(
    `.mine:has-text("${text}") [data-step="received"]`,
  );
  for (const page of pages) await page.getByText(text).waitFor();
}

/** Enters as Ada, over a network that `setOnline` takes away and brings back. */
async function enterWithSwitch(browser, gateway) {
  const page = await enter(browser, gateway, "Ada", "lobby");
  let isOnline = true;
  const sockets = [];
  await browser.routeSockets(page, (socket) => {
    if (isOnline) sockets.push(socket, socket.connectToServer());
    else void socket.close({ code: 4000 });
  });
  await page.reload();
  await page.waitForSelector(IS_IN);
  const setOnline = async (wanted) => {
    isOnline = wanted;
    if (isOnline) return;
    for (const socket of sockets.splice(0)) await socket.close({ code: 4000 });
    await page.getByText("Your messages will wait.").waitFor();
  };
  return { page, setOnline };
}

test("messages that are written offline survive reloads, and arrive once", async (t) => {
  const { gateway, browser } = await scene(t);
  const grace = await enter(browser, gateway, "Grace", "lobby");
  const { page: ada, setOnline } = await enterWithSwitch(browser, gateway);
  await sayToAll("Before", ada, grace);
  await setOnline(false);
  await say(ada, "One");
  await say(ada, "Two");
  await say(grace, "Meanwhile");
  await grace.waitForSelector('.mine [data-step="acknowledged"]');
  await ada.reload();
  await ada.getByText("Entering lobby").waitFor();
  await ada.reload();
  await setOnline(true);
  await ada.waitForSelector(IS_IN);
  await sayToAll("After", ada, grace);

  const all = ["Before", "Meanwhile", "One", "Two", "After"];
  for (const page of [ada, grace]) assert.deepEqual(await texts(page), all);
  assert.deepEqual(await texts(ada, ".theirs"), ["Meanwhile"]);
  assert.equal(await ada.locator(".gap").count(), 0);
  await members(ada, ["Ada", "Grace"]);
});

test("a waiting message reaches its own room, although the user has gone to another", async (t) => {
  const { gateway, browser } = await scene(t);
  const grace = await enter(browser, gateway, "Grace", "lobby");
  const { page: ada, setOnline } = await enterWithSwitch(browser, gateway);
  await setOnline(false);
  await say(ada, "Goodbye");
  await ada.click("#chat-leave");
  await ada.fill("#chat-room", "kitchen");
  await ada.click("#chat-enter");
  await setOnline(true);
  await ada.waitForSelector(IS_IN);
  await grace.getByText("Goodbye").waitFor();
  await members(grace, ["Grace"]);
  assert.deepEqual(await texts(ada), []);
});

test("a waiting message arrives under its own name, although the user has taken another", async (t) => {
  const { gateway, browser } = await scene(t);
  const grace = await enter(browser, gateway, "Grace", "lobby");
  const { page: ada, setOnline } = await enterWithSwitch(browser, gateway);
  await setOnline(false);
  await say(ada, "Goodbye");
  await ada.click("#chat-leave");
  await ada.fill("#chat-user", "Lynn");
  await ada.click("#chat-enter");
  await setOnline(true);
  await ada.waitForSelector(IS_IN);
  await sayToAll("Hello", ada, grace);
  assert.deepEqual(await grace.locator(".theirs").allTextContents(), [
    "AdaGoodbye",
    "LynnHello",
  ]);
  assert.deepEqual(await texts(ada, ".mine"), ["Goodbye", "Hello"]);
});

test("a waiting message survives a gateway that has lost its memory", async (t) => {
  const gateway = await DevGateway.start(t, { durability: "memory" });
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const { page: ada, setOnline } = await enterWithSwitch(browser, gateway);
  await setOnline(false);
  await say(ada, "Still there");
  await gateway.restart();
  await ada.reload();
  await setOnline(true);
  await ada.waitForSelector('[data-step="acknowledged"]');
  const grace = await enter(browser, gateway, "Grace", "lobby");
  await sayToAll("After", grace, ada);
  for (const page of [ada, grace])
    assert.deepEqual(await texts(page), ["Still there", "After"]);
});

test("all tabs show one order after a tunnel", async (t) => {
  const { gateway, browser } = await scene(t);
  const ada = await enter(browser, gateway, "Ada", "lobby");
  const grace = await enter(browser, gateway, "Grace", "lobby");
  await Promise.all([
    ada.waitForResponse("**/stall"),
    ada.click("#chat-tunnel"),
  ]);
  await say(ada, "Written first");
  await say(grace, "Stored first");
  await sayToAll("The end", ada, grace);
  assert.equal((await texts(ada)).length, 3);
  assert.deepEqual(await texts(ada), await texts(grace));
});

test("a name that can't be used is refused with a reason", async (t) => {
  const { gateway, browser } = await scene(t);
  const page = await browser.page();
  await page.goto(`${gateway.origin}/#chat`);
  for (const input of ["#chat-user", "#chat-room"]) {
    for (const name of [".", " .. ", "   ", "\u200b", "A\tB"]) {
      await page.fill(input, name);
      await page.click("#chat-enter");
      assert.match(
        await page.$eval(input, (field) => field.validationMessage),
        /^A name /,
      );
      await page.waitForSelector(`${input}:focus`);
    }
    await page.fill(input, " __proto__ ");
  }
  await page.click("#chat-enter");
  assert.equal(
    await page.textContent(IS_IN),
    "You are __proto__ in __proto__.",
  );
});

test("two tabs with one name tell their messages apart, also after a reload", async (t) => {
  const { gateway, browser } = await scene(t);
  const one = await enter(browser, gateway, "Ada", "lobby");
  const other = await enter(browser, gateway, "Ada", "lobby");
  await say(one, "From one");
  await other.getByText("From one").waitFor();
  await say(other, "From the other");
  await one.getByText("From the other").waitFor();
  await one.reload();
  await one.waitForSelector(".history-end");
  assert.deepEqual(await texts(one, ".mine"), ["From one"]);
  assert.deepEqual(await texts(other, ".mine"), ["From the other"]);
});

test("a notice says that older messages were cut off", async (t) => {
  const { gateway, browser } = await scene(t);
  const page = await enter(browser, gateway, "Ada", "lobby");
  await page.click("#chat-leave");
  // History keeps 1,000 messages.
  await page.evaluate(async (count) => {
    const response = await fetch("/demo/negotiate", {
      method: "POST",
      headers: { "content-type": "application/json" },
      body: JSON.stringify({ user: "Ken" }),
    });
    const { url } = await response.json();
    const socket = new WebSocket(url, "json.webpubsub.azure.v1");
    await new Promise((resolve) => (socket.onopen = resolve));
    for (let ackId = 1; ackId <= count; ackId++) {
      const data = { say: { id: `${ackId}`, from: "Ken", text: `${ackId}` } };
      const request = { type: "sendToGroup", group: "room-lobby", ackId };
      socket.send(JSON.stringify({ ...request, dataType: "json", data }));
    }
    await new Promise((resolve) => {
      socket.onmessage = ({ data }) =>
        JSON.parse(data).ackId === count && resolve();
    });
  }, 1_001);
  await page.click("#chat-enter");
  await page.waitForSelector(".history-end");
  const items = await page.locator(".sayings li").allTextContents();
  assert.deepEqual(items.slice(0, 2), ["Older messages were cut off", "Ken2"]);

  const other = await enter(browser, gateway, "Grace", "kitchen");
  assert.equal(await other.locator(".gap").count(), 0);
});

test("the second tab enters the room, and gets nothing of the first tab's storage", async (t) => {
  const { gateway, browser } = await scene(t);
  const room = "a&b #c";
  const first = await enter(browser, gateway, "Zoe", room);
  await first.evaluate(() => sessionStorage.setItem("mark", "of the first"));
  const [second] = await Promise.all([
    first.waitForEvent("popup"),
    first.click("#chat-invite"),
  ]);
  assert.ok((await second.textContent(IS_IN)).endsWith(` in ${room}.`));
  assert.equal(
    await second.evaluate(() => sessionStorage.getItem("mark")),
    null,
  );
  await until(
    "both members",
    async () => (await first.locator(".members li").count()) === 2,
  );
  assert.equal(second.url(), first.url());
});
