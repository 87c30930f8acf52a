/** The promise in Firefox, over wss: each message arrives once and in order, through `kill -9` and reloads. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { clientUrl } from "../../tools/js/client.js";
import { ACCESS_KEY, Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { Firefox } from "../support/firefox.js";

const CONFIG = `
session_retention_seconds = 600
[[hubs."chat".history]]
groups = "room"
messages_max = 1000
`;

/** Each client publishes this many messages at a time. */
const BATCH = 20;

const range = (first, last) =>
  Array.from({ length: last - first + 1 }, (_, index) => first + index);
const batch = (index) => range(index * BATCH + 1, (index + 1) * BATCH);
const numbersFrom = (sender, messages) =>
  messages.filter(({ from }) => from === sender).map(({ number }) => number);

async function bundlePage() {
  const require = createRequire(repositoryFile("clients/typescript/build.js"));
  const { outputFiles } = await require("esbuild").build({
    entryPoints: [repositoryFile("tests/browser/firefox/page.js")],
    bundle: true,
    write: false,
  });
  return outputFiles[0].text;
}

/** Serves the page, and client URLs for `endpoint`. Returns the origin. */
async function serveApplication(t, script, endpoint) {
  const server = createServer(async (request, response) => {
    if (request.url === "/url") return response.end(await clientUrl(endpoint));
    if (request.url === "/page.js")
      return response.setHeader("content-type", "text/javascript").end(script);
    response
      .setHeader("content-type", "text/html")
      .end(
        `<!doctype html><meta charset="utf-8"><script src="/page.js"></script>`,
      );
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** A tab that reaches a gateway's TLS port through `link`. `published()` returns what the gateway has stored. */
async function scene(t, firefox, script) {
  const page = await firefox.page();
  t.after(() => page.close());
  const plain = `127.0.0.1:${await freePort()}`;
  const gateway = await Gateway.start(t, {
    toml: CONFIG,
    secured: true,
    args: ["--listen", plain],
  });
  const link = await Link.start(t, gateway.address);
  await page.goto(await serveApplication(t, script, `https://${link.address}`));
  const hub = new Hub(
    "chat",
    `Endpoint=http://${plain};AccessKey=${ACCESS_KEY}`,
    { retrySeconds: 240 },
  );
  async function published() {
    const { value } = await hub.history("room", { last: 1_000 });
    return value.map(({ data }) => data);
  }
  return { page, gateway, link, published };
}

/** Waits until the page's client `name` has as many messages as `expected`, and compares them. */
async function assertReceived(page, name, expected) {
  const received = () =>
    page.evaluate((name) => globalThis[name].received, name);
  await until(
    `the messages of ${name}`,
    async () => (await received()).length >= expected.length,
  );
  assert.deepEqual(await received(), expected);
}

async function throughKills({ page, gateway, link, published }) {
  const { id } = await page.evaluate(() => startOurs());
  await page.evaluate(() => startAzure());
  const publish = (numbers) =>
    page.evaluate((numbers) => {
      ours.publish(numbers);
      azure.publishing = azure.publish(numbers);
    }, numbers);
  async function settle() {
    await page.evaluate(() => azure.publishing);
    await page.waitForFunction(() => ours.client.outstanding === 0, {
      polling: 50,
    });
  }

  const kills = 2;
  for (let round = 0; round < kills; round++) {
    // The gateway dies with messages of both clients stored, whose acks and deliveries are lost.
    link.down.isStalled = true;
    await publish(batch(round));
    await until("a stored message of each client", async () => {
      const messages = await published();
      const hasStored = (sender) =>
        numbersFrom(sender, messages).length > round * BATCH;
      return hasStored("ours") && hasStored("azure");
    });
    await gateway.kill();
    // Azure's client tries for only 30 s, so it must not notice before a slow start is over.
    await gateway.launch();
    link.cut();
    link.mend();
    await settle();
  }
  await publish(batch(kills));
  await settle();

  const messages = await published();
  for (const name of ["ours", "azure"]) {
    assert.deepEqual(
      numbersFrom(name, messages),
      range(1, (kills + 1) * BATCH),
    );
    await assertReceived(page, name, messages);
  }
  assert.equal(await page.evaluate(() => ours.client.connectionId), id);
  assert.equal(await page.evaluate(() => azure.sessions), 1);
}

async function throughReloads({ page, gateway, link, published }) {
  const { id } = await page.evaluate(() => startOurs());
  const publish = (numbers) =>
    page.evaluate((numbers) => ours.publish(numbers), numbers);
  const settle = () =>
    page.waitForFunction(() => ours.client.outstanding === 0, { polling: 50 });
  async function reload() {
    await page.reload();
    link.cut();
    link.mend();
    const start = await page.evaluate(() => startOurs());
    assert.deepEqual(start, { resumed: true, pending: BATCH, id });
    await settle();
  }
  await publish(batch(0));
  await settle();

  // The gateway has these, and the page does not know.
  link.down.isStalled = true;
  await publish(batch(1));
  await until(
    "the messages",
    async () => (await published()).length === 2 * BATCH,
  );
  await reload();

  // Only the page's store has these, and the gateway dies too.
  link.set({ isStalled: true });
  await publish(batch(2));
  await gateway.kill();
  await gateway.launch();
  await reload();

  const messages = await published();
  assert.deepEqual(numbersFrom("ours", messages), range(1, 3 * BATCH));
  await assertReceived(page, "ours", messages);
}

test("in Firefox, over wss", async (t) => {
  const firefox = await Firefox.launch(t);
  const script = await bundlePage();

  await t.test(
    "our client and Azure's keep their sessions through kill -9",
    async (t) => throughKills(await scene(t, firefox, script)),
  );
  await t.test(
    "a session in sessionStore outlasts reloads, also with kill -9",
    async (t) => throughReloads(await scene(t, firefox, script)),
  );
});
