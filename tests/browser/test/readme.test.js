/** The README's server in Node.js, and its browser client in Chromium, both unchanged. */
import assert from "node:assert/strict";
import { copyFile, mkdir } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { ACCESS_KEY, Gateway } from "../../tools/js/gateway.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { KEY_OF_DEV, Reader } from "../../tools/js/reader.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";
import { provideNpm } from "../support/react.js";

const README = docsPage("README.md");

const PAGE = `<!doctype html>
<link rel="icon" href="data:,">
<script type="importmap">{ "imports": { "oncewire-client": "/client.js" } }</script>
<script type="module">${README.block("js", "OncewireClient")}</script>`;

/** Runs the README's server, with the page in its folder `public`. Returns its origin. */
async function serveApplication(t, endpoint, key, certificate = "") {
  const reader = await Reader.start(t);
  await provideNpm(reader);
  await reader.run("npm install express").done();
  await mkdir(path.join(reader.folder, "public"));
  await reader.paste("public/index.html", PAGE);
  await copyFile(
    repositoryFile("clients/typescript/dist/browser.js"),
    path.join(reader.folder, "public/client.js"),
  );
  await reader.paste("trusted.pem", certificate);
  const port = await freePort();
  const server = README.block("js", "express").replace("3000", port);
  await reader.paste("server.mjs", server);
  const env = {
    ONCEWIRE_CONNECT: `Endpoint=${endpoint};AccessKey=${key};`,
    NODE_EXTRA_CA_CERTS: "trusted.pem",
  };
  reader.run("node server.mjs", { env });
  const origin = `http://127.0.0.1:${port}`;
  await until("the server", () => fetch(origin).catch(() => false));
  return origin;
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
    socket.on("framereceived", ({ payload }) => frames.push(payload));
  });
  await page.goto(origin);
  await until("the server's message", () => logged.length > 0);
  return { logged, sockets, frames };
}

test("the README's page gets the server's message in protobuf over wss, also after the gateway is killed", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const origin = await serveApplication(
    t,
    gateway.origin,
    KEY_OF_DEV,
    gateway.certificate,
  );
  const first = await open(browser, origin);
  await gateway.restart();
  const second = await open(browser, origin);
  await until("the second page's message", () => first.logged.length > 1);

  assert.deepEqual(first.logged, ["hello", "hello"]);
  assert.deepEqual(second.logged, ["hello"]);
  assert.match(first.sockets.at(-1), /^wss:.*awps_connection_id=/);
  assert.ok(first.frames.every(Buffer.isBuffer), "all frames are binary");
});

test("the README's page reports a gap if its session is lost, and the gateway has no history", async (t) => {
  const guests = [];
  t.after(() => Promise.all(guests.map((leave) => leave())));
  const gateway = await Gateway.start(t);
  const service = serviceOf(gateway);
  const browser = await Browser.launch(
    { welcome: (leave) => guests.push(leave) },
    { breaksConnections: true },
  );
  const origin = await serveApplication(t, gateway.endpoint, ACCESS_KEY);
  const { logged } = await open(browser, origin);
  await service.closeAllConnections();
  await until("the gaps", () => logged.length > 2);
  await service
    .group("lobby")
    .sendToAll("later", { contentType: "text/plain" });
  await until("the next message", () => logged.length > 3);

  assert.deepEqual(logged, [
    "hello",
    "this client may have missed messages",
    "lobby may have missed messages",
    "later",
  ]);
});
