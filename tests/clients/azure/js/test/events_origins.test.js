/**
 * A gateway with several names, and event handlers that know only one of them.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";

import { WebPubSubEventHandler } from "@azure/web-pubsub-express";
import express from "express";

import { clientUrl } from "../../../../tools/js/client.js";
import { ACCESS_KEY, Gateway } from "../../../../tools/js/gateway.js";
import { GatewayLog } from "../../../../tools/js/gateway_log.js";
import { JsonClient, refusal } from "../../../../tools/js/json_client.js";
import { start } from "../../../../tools/js/processes.js";
import { until } from "../../../../tools/js/waiting.js";

const PUBLIC_URLS = [
  "https://chat.example.com",
  "http://oncewire:8080",
  "http://Chat.example.com:81/wps",
  "http://oncewire.default.svc",
];
const ORIGINS = "chat.example.com,oncewire,oncewire.default.svc";

/** Serves `middleware`. Returns the gateway's settings for it, and the origin headers that it gets. */
async function serve(t, middleware) {
  const origins = [];
  const application = express().use((request, _, next) => {
    origins.push(request.get("webhook-request-origin"));
    next();
  }, middleware);
  const server = application.listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close().closeAllConnections());
  const toml = `
    [[hubs.chat.event_handlers]]
    url_template = "http://127.0.0.1:${server.address().port}/events"
    system_events = ["connect"]`;
  return { toml, origins };
}

function officialMiddleware(endpoint) {
  const options = { path: "/events", allowedEndpoints: [endpoint] };
  return new WebPubSubEventHandler("chat", options).getMiddleware();
}

/**
 * A model of the checks in Azure Functions' trigger. It splits the header at commas without trimming, and looks for
 * the exact host of its connection string, without the port. That host selects the key for an event's signature.
 */
function functionsTrigger(endpoint, key) {
  const { hostname } = new URL(endpoint);
  return (request, response) => {
    const hosts = request.get("webhook-request-origin").split(",");
    const isKnown = hosts.includes(hostname);
    if (request.method === "OPTIONS") {
      if (isKnown) response.set("WebHook-Allowed-Origin", hostname);
      return response.status(isKnown ? 200 : 400).end();
    }
    const hmac = createHmac("sha256", key);
    const hash = hmac.update(request.get("ce-connectionid")).digest("hex");
    const signatures = request.get("ce-signature").toLowerCase().split(",");
    const isSigned = signatures.includes(`sha256=${hash}`);
    response.status(isKnown && isSigned ? 200 : 401).end();
  };
}

/** Starts a gateway with `PUBLIC_URLS`, and returns it with a client URL. */
async function startGateway(t, handler) {
  const toml = `public_urls = ${JSON.stringify(PUBLIC_URLS)}\n${handler.toml}`;
  const gateway = await Gateway.start(t, { toml });
  const { pathname, search } = new URL(await clientUrl(PUBLIC_URLS[0]));
  return { gateway, url: `ws://${gateway.address}${pathname}${search}` };
}

for (const [name, create] of Object.entries({
  "the official middleware": officialMiddleware,
  "a model of Azure Functions": functionsTrigger,
})) {
  test(`${name} may know the gateway by any of its names`, async (t) => {
    for (const endpoint of PUBLIC_URLS.slice(0, 2)) {
      const handler = await serve(t, create(endpoint, ACCESS_KEY));
      const { url } = await startGateway(t, handler);
      await (await JsonClient.connect(t, url)).connected();
      // Only the official middleware's list has ports.
      const { host, hostname } = new URL(endpoint);
      const allowed = create === officialMiddleware ? host : hostname;
      assert.deepEqual(handler.origins, [ORIGINS, allowed]);
    }
  });

  test(`if ${name} knows another gateway, the warning names what was sent`, async (t) => {
    const handler = await serve(t, create("http://other", ACCESS_KEY));
    const { gateway, url } = await startGateway(t, handler);
    assert.equal((await refusal(url)).status, 500);
    const isWarning = (line) => line.includes("failed webhook validation");
    const warning = await until("a warning", () =>
      gateway.lines.find(isWarning),
    );
    assert.ok(warning.includes(ORIGINS), warning);
    assert.deepEqual(handler.origins, [ORIGINS]);
  });
}

test("oncewire dev is also localhost", async (t) => {
  const key = "oncewire-development-key-for-loopback-only";
  const handler = await serve(t, functionsTrigger("http://localhost", key));
  const cwd = await mkdtemp(path.join(os.tmpdir(), "oncewire-origins-"));
  await writeFile(path.join(cwd, "handler.toml"), handler.toml);
  const log = new GatewayLog(t);
  const { child, ended } = start(
    "oncewire",
    ["dev", "--config", "handler.toml", "--listen", "127.0.0.1:0"],
    { cwd, onLine: (_, line) => log.add(line) },
  );
  t.after(async () => {
    child.kill("SIGTERM");
    await ended;
    await rm(cwd, { recursive: true, force: true });
    log.end();
  });
  const [, endpoint] = await until("the connection string", () =>
    /Endpoint=([^;]+);/.exec(log.lines.join("\n")),
  );
  const url = await clientUrl(endpoint, { key });
  await (await JsonClient.connect(t, url)).connected();
  assert.deepEqual(handler.origins, ["127.0.0.1,localhost", "localhost"]);
});
