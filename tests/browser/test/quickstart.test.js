/** Follows the Quickstart in two tabs, and compares what they show with the outputs on its page. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { publishMalformed } from "../../tools/js/malformed.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { KEY_OF_DEV, Reader } from "../../tools/js/reader.js";
import { Browser } from "../support/browser.js";
import { provideNpm } from "../support/react.js";

const QUICKSTART = docsPage("docs/basics/quickstart.md");

async function send(tab, text) {
  await tab.getByLabel("Message").fill(text);
  await tab.keyboard.press("Enter");
}

/** Waits for the last of these lines, and checks that the tab's list has exactly them. */
async function assertShows(tab, lines) {
  await tab.getByText(lines.at(-1), { exact: true }).waitFor();
  assert.deepEqual(await tab.locator("li").allTextContents(), lines);
}

test("each step of the Quickstart has the output that its page shows", async (t) => {
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, refusals: [404] },
  );
  const reader = await Reader.start(t);
  await provideNpm(reader);
  const ports = { 7080: reader.port, 3000: await freePort() };
  const block = (...words) =>
    QUICKSTART.block(...words).replace(/7080|3000/g, (port) => ports[port]);
  const output = (words) => block("text", words).trimEnd().split("\n");
  const run = (words) => reader.run(QUICKSTART.block("sh", words));
  const origin = `http://127.0.0.1:${ports[3000]}`;

  const gateway = run("oncewire dev");
  const kill = await gateway.printed(/^kill -9 \d+$/);
  assert.ok(gateway.lines.includes(output("demo page")[0]));

  await run("npm install").done();

  await reader.paste("server.mjs", block("js", "express"));
  const listening = await run("node server.mjs").printed(/^Listening/);
  assert.deepEqual([listening], output("Listening"));

  await reader.paste("index.html", block("html"));
  const [ada, bob] = [await browser.page(), await browser.page()];
  await ada.goto(`${origin}/?user=ada`);
  const [connected] = output("is connected");
  await ada.getByText(connected).waitFor();

  await bob.goto(`${origin}/?user=bob`);
  const chat = output("Hello, Bob");
  await send(ada, "Hello, Bob");
  await assertShows(bob, chat.slice(0, 1));
  await send(bob, "Hi, Ada");
  for (const tab of [ada, bob]) await assertShows(tab, chat);
  await bob.reload();
  await assertShows(bob, chat);

  await reader.paste("send.mjs", block("js", "sendToUser"));
  await run("node send.mjs").done();
  const [toAll, toAda] = output("Welcome");
  await assertShows(ada, [...chat, toAll, toAda]);

  // The heading may change back sooner than a poll would see it.
  const [reconnecting] = output("is reconnecting");
  await ada.evaluate(() => {
    const heading = document.querySelector("h1");
    globalThis.headings = [];
    new MutationObserver(() =>
      globalThis.headings.push(heading.textContent),
    ).observe(heading, { childList: true });
  });
  await reader.run(kill).done();
  await ada.waitForFunction(() => globalThis.headings.length >= 2);
  assert.deepEqual(await ada.evaluate(() => globalThis.headings), [
    reconnecting,
    connected,
  ]);

  process.kill(-gateway.child.pid, "SIGINT");
  await gateway.ended;
  await send(ada, "Are you there?");
  await send(ada, "Hello?");
  await assertShows(ada, [...chat, toAll, toAda]);
  run("oncewire dev");
  const late = output("Are you there?");
  await assertShows(ada, [...chat, toAll, toAda, ...late]);
  await assertShows(bob, [...chat, toAll, ...late]);

  const route = `${origin}/api/url?user=eve`;
  const url = await (await fetch(route, { method: "POST" })).text();
  await publishMalformed(t, url, "lobby", { text: "hi" });
  await send(bob, "still here");
  await ada.getByText("bob: still here").waitFor();

  const connectionString = `Endpoint=http://127.0.0.1:${reader.port};AccessKey=${KEY_OF_DEV};`;
  const hub = new Hub("chat", { connectionString });
  const roles = ["webpubsub.sendToGroup"];
  const anonymous = await JsonClient.connect(t, await hub.clientUrl({ roles }));
  const message = { group: "lobby", dataType: "text", data: "Trust me" };
  anonymous.send({ type: "sendToGroup", ...message });
  assert.doesNotMatch(await ada.getByText("Trust me").innerText(), /server/);
  const withoutUser = await fetch(`${origin}/api/url`, { method: "POST" });
  assert.equal(withoutUser.status, 403);
  assert.deepEqual(QUICKSTART.leftOut(), []);
});
