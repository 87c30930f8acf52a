/** What stands before an event handler may answer in its place: a proxy during a deployment, or other middleware. */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { test } from "node:test";

import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient, refusal } from "../../../../tools/js/json_client.js";
import { sleep, until } from "../../../../tools/js/waiting.js";

/** Starts a gateway whose handler gets `events`. Unless `intercept` returns true, the handler accepts each request. */
async function start(t, events, intercept) {
  const accepted = [];
  const server = http.createServer((request, response) => {
    if (intercept(request, response)) return;
    if (request.method === "POST") accepted.push(request.url.slice(1));
    response.writeHead(200, { "webhook-allowed-origin": "*" }).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  const toml = `[[event_handlers]]
    url_template = "http://127.0.0.1:${server.address().port}/{event}"
    ${events}`;
  const gateway = await Gateway.start(t, { toml });
  const url = await clientUrl(gateway.endpoint, { groups: ["room"] });
  return { gateway, url, accepted };
}

for (const status of [404, 403, 302]) {
  test(`notifications outlast a proxy that answers ${status}`, async (t) => {
    let isDeploying = false;
    const refused = new Set();
    const events = `system_events = ["connect", "disconnected"]
      group_presence_events = ["left"]`;
    const { url, accepted } = await start(t, events, (request, response) => {
      if (isDeploying) refused.add(request.url);
      return isDeploying && response.writeHead(status).end();
    });
    const client = await JsonClient.connect(t, url);
    isDeploying = true;
    await client.close();
    const expected = ["/disconnected", "/left", "/validate"];
    await until("refusals", () => expected.every((url) => refused.has(url)));
    isDeploying = false;

    // The failed validation was the notifications' own.
    await (await JsonClient.connect(t, url)).connected();
    await until("both events", () => accepted.length === 4);
    const names = ["connect", "connect", "disconnected", "left"];
    assert.deepEqual(accepted.toSorted(), names);
  });
}

const CONNECT = 'system_events = ["connect"]';
const warnings = ({ lines }) => lines.filter((line) => /WARN/.test(line));

test("the log tells of a client that gives up on a connect call", async (t) => {
  let calls = 0;
  const hang = ({ method }) => method === "POST" && ++calls;
  const { gateway, url } = await start(t, CONNECT, hang);
  const headers = {
    connection: "upgrade",
    upgrade: "websocket",
    "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
  };
  const request = http.get(url.replace("ws", "http"), { headers });
  request.on("error", () => {});
  await until("the call", () => calls);
  await sleep(3_500);
  request.destroy();
  await until("the warning", () => /has given up/.test(warnings(gateway)));
});

test("the log tells of a refusal that is a web page, and of no other", async (t) => {
  let type = "text/plain";
  const refuse = ({ method }, response) =>
    method === "POST" &&
    response.writeHead(403, { "content-type": type }).end("no");
  const { gateway, url } = await start(t, CONNECT, refuse);
  assert.equal((await refusal(url)).status, 403);
  type = "text/html; charset=utf-8";
  assert.equal((await refusal(url)).status, 403);
  await until("the warning", () => /web page.*CSRF/.test(warnings(gateway)));
  const failures = warnings(gateway).filter((line) => /call failed/.test(line));
  assert.equal(failures.length, 1);
});
