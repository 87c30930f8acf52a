/** Who is shown as away with the default settings. The test takes about half a minute, and mostly sleeps. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { Client } from "../../tools/js/client.js";
import { Gateway } from "../../tools/js/gateway.js";
import { DOWN, ProxyProcess, UP } from "../../tools/js/proxy.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";

const CONFIG = `
[[hubs."chat".presence]]
groups = "room"
`;

/** Runs in the page. The socket sends nothing, so only the browser's pongs show that it is alive. */
function connect(url) {
  globalThis.socket = new WebSocket(url, "json.reliable.webpubsub.azure.v1");
  return new Promise((resolve) => (socket.onmessage = () => resolve()));
}

test("a member behind a silent link is away and comes back, while a frozen tab and an idle SDK stay", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const hub = new Hub("chat", gateway.connectionString);
  const urlOf = (user, endpoint) =>
    hub.clientUrl({ user, groups: ["room"], endpoint });

  const watcher = new OncewireClient({
    getUrl: () => hub.clientUrl({ roles: ["webpubsub.joinLeaveGroup"] }),
  });
  t.after(() => watcher.close());
  await watcher.start();
  let members = [];
  const everAway = new Set();
  await watcher.watch("room", (presence) => {
    members = presence.members;
    for (const { userId, away } of members) if (away) everAway.add(userId);
  });

  const browser = await Browser.launch({ welcome: (leave) => t.after(leave) });
  const page = await browser.page();
  await page.goto(`${gateway.endpoint}/api/health`);
  await page.evaluate(connect, await urlOf("tab"));
  const devtools = await page.context().newCDPSession(page);
  await devtools.send("Page.setWebLifecycleState", { state: "frozen" });
  await Client.connect(t, gateway, { url: () => urlOf("sdk") });

  // The courier connects last, and falls silent at once. That is the longest wait, and the others are pinged earlier.
  const proxy = await ProxyProcess.start(t).open(gateway);
  await Client.connect(t, gateway, {
    url: () => urlOf("courier", proxy.endpoint),
  });
  await until("three members", () => members.length === 3);
  await Promise.all([proxy.stall(UP), proxy.stall(DOWN)]);
  const silentAt = performance.now();
  await until("the courier's absence", () => everAway.has("courier"));
  t.diagnostic(`away after ${Math.round(performance.now() - silentAt)} ms`);
  assert.deepEqual([...everAway], ["courier"]);

  await Promise.all([proxy.resume(UP), proxy.resume(DOWN)]);
  await until("the courier's return", () => !members.some(({ away }) => away));
  assert.equal((await proxy.report()).accepted, 1, "its socket stayed open");
});
