/** The README's browser client, unchanged, in Chromium over wss. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { test } from "node:test";

import { Gateway } from "../../support/js/gateway.js";
import { page as docsPage } from "../../support/js/pages.js";
import { repositoryFile } from "../../support/js/processes.js";
import { KEY_OF_DEV } from "../../support/js/reader.js";
import { serviceOf } from "../../support/js/service.js";
import { until } from "../../support/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

const PAGE = `<!doctype html>
<link rel="icon" href="data:,">
<script type="importmap">{ "imports": { "oncewire-client": "/client.js" } }</script>
<script type="module">${docsPage("README.md").block("js", "OncewireClient")}</script>`;

/** Serves the page, the client and `/api/url`. Returns the origin. */
async function serveApplication(t, service) {
  const client = await readFile(
    repositoryFile("clients/typescript/dist/browser.js"),
  );
  const { url } = await service.getClientAccessToken({
    roles: ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"],
  });
  const routes = {
    "GET /": ["text/html", PAGE],
    "GET /client.js": ["text/javascript", client],
    "POST /api/url": ["text/plain", url],
  };
  const server = createServer((request, response) => {
    const [type, body] = routes[`${request.method} ${request.url}`];
    response.setHeader("content-type", type).end(body);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** Opens the page, and waits until it has logged a message. */
async function open(browser, origin) {
  const page = await browser.page();
  const [logged, sockets, frames] = [[], [], []];
  page.on("console", (message) => {
    if (message.type() === "log") logged.push(message.text());
  });
  page.on("websocket", (socket) => {
    sockets.push(socket.url());
    socket.on("framesent", ({ payload }) => frames.push(payload));
  });
  await page.goto(origin);
  await until("the page's own message", () => logged.length > 0);
  return { logged, sockets, frames };
}

test("the README's page publishes in protobuf, and goes on reading after the gateway is killed", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const service = serviceOf({ endpoint: gateway.origin }, { key: KEY_OF_DEV });
  const origin = await serveApplication(t, service);
  const first = await open(browser, origin);
  await gateway.restart();
  const second = await open(browser, origin);
  await until("the second page's message", () => first.logged.length > 1);

  assert.deepEqual(first.logged, ["hello", "hello"]);
  assert.deepEqual(second.logged, ["hello"]);
  assert.match(first.sockets.at(-1), /^wss:.*awps_connection_id=/);
  assert.ok(first.frames.every(Buffer.isBuffer), "all frames are binary");
});

test("the README's page tells of a gap if its session is lost, and the gateway has no history", async (t) => {
  const guests = [];
  t.after(() => Promise.all(guests.map((leave) => leave())));
  const service = serviceOf(await Gateway.start(t));
  const browser = await Browser.launch(
    { welcome: (leave) => guests.push(leave) },
    { breaksConnections: true },
  );
  const { logged } = await open(browser, await serveApplication(t, service));
  await service.closeAllConnections();
  await until("the gap", () => logged.length > 1);
  await service
    .group("lobby")
    .sendToAll("later", { contentType: "text/plain" });
  await until("the next message", () => logged.length > 2);

  assert.deepEqual(logged, [
    "hello",
    "lobby may have missed messages",
    "later",
  ]);
});
