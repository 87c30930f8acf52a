/** The complete example of the page "Authentication and permissions". */
import assert from "node:assert/strict";
import { test } from "node:test";

import { publishMalformed } from "../../tools/js/malformed.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { dev, Reader } from "../../tools/js/reader.js";
import { Browser } from "../support/browser.js";
import { provideNpm } from "../support/react.js";

const GUIDE = docsPage("docs/basics/authentication.md");

test("Ada and Bob chat, Eve is kept out, and Bob is banned", async (t) => {
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, refusals: [403] },
  );
  const reader = await Reader.start(t);
  await provideNpm(reader);
  await reader.run("npm install express").done();
  const port = await freePort();
  const ports = { 3000: port, 7080: reader.port };
  const block = (...words) =>
    GUIDE.block(...words).replace(/3000|7080/g, (number) => ports[number]);
  await reader.paste("private-chat.mjs", block("js", "express()"));
  await reader.paste("private-chat.html", block("html"));
  await dev(reader);
  await reader.run(block("sh", "node private-chat.mjs")).printed(/^listening$/);

  const sees = (tab, text) => tab.getByText(text, { exact: true }).waitFor();
  const messages = (tab) => tab.getByRole("listitem").allTextContents();
  async function open(user) {
    const tab = await browser.page();
    await tab.goto(`http://127.0.0.1:${port}/?user=${user}`);
    return tab;
  }
  async function send(tab, text) {
    await tab.getByLabel("Message").fill(text);
    await tab.getByRole("button").click();
  }

  const [ada, bob] = [await open("ada"), await open("bob")];
  await send(ada, "hello");
  await sees(ada, "ada: hello");
  await sees(bob, "ada: hello");

  const eve = await open("eve");
  await sees(eve, "You have no access to this chat.");
  assert.deepEqual(await messages(eve), []);

  await reader.run(block("sh", "curl")).done();
  await send(ada, "secret");
  await sees(ada, "ada: secret");
  await sees(bob, "You are logged out or banned.");
  assert.deepEqual(await messages(bob), ["ada: hello"]);
  await bob.reload();
  await sees(bob, "You are logged out or banned.");

  const [url] = await reader
    .run(`curl -s -X POST http://127.0.0.1:${port}/api/url?user=ada`)
    .done();
  await publishMalformed(t, url, "dm.ada.bob", {});
  await send(ada, "still here");
  await sees(ada, "ada: still here");
});
