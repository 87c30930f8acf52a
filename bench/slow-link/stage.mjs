/** Starts the programs of a scenario: a gateway, the sample nginx, the link and a reader. */
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import http from "node:http";

/**
 * @import { AddressInfo } from "node:net"
 * @import { Arrival, Scenario } from "./scenarios.mjs"
 *
 * @typedef {{ after(cleanup: () => unknown): void }} Scope It stands in for the test that the tests' helpers expect.
 * @typedef {{ arrivals: Arrival[], disconnects: number }} Seen
 * @typedef {() => Promise<Seen>} Reader
 */

const ROOT = new URL("../../", import.meta.url);

/**
 * Imports a module that has no types, such as a helper of the tests.
 * @type {(path: string) => Promise<any>}
 */
const load = (path) => import(new URL(path, ROOT).href);

const { Browser } = await load("tests/browser/support/browser.js");
const { Daemon } = await load("tests/operations/support/programs.js");
const { SampleProxy } = await load("tests/operations/support/proxies.js");
const { Client } = await load("tests/tools/js/client.js");
const { Gateway } = await load("tests/tools/js/gateway.js");
/** @type {typeof import("../../clients/typescript/dist/types/server/index.js")} */
const { Hub } = await load("clients/typescript/dist/server.js");

/** @type {(scope: Scope, scenario: Scenario) => Promise<{ hub: InstanceType<typeof Hub>, url: string, link: import("node:child_process").ChildProcess }>} */
export async function startServers(scope, { link, feeds, hasCompression }) {
  const gateway = await Gateway.start(scope, {
    toml: `compression = ${hasCompression ?? false}
      trusted_proxies = ["127.0.0.1"]
      client_address_from = "x-forwarded-for"`,
  });
  const nginx = await SampleProxy.create(
    scope,
    "nginx",
    (/** @type {string} */ sample) =>
      sample.replace("127.0.0.1:7080", gateway.address),
  );
  await nginx.start([]);
  const relay = new Daemon(scope, "python3", [
    `${import.meta.dirname}/link.py`,
    new URL(nginx.endpoint).host,
    `${link.bitsPerSecond}`,
    `${link.roundTripMs}`,
  ]);
  const [port] = await relay.says(/^\d+$/);
  const hub = new Hub("chat", gateway.connectionString);
  const url = await hub.clientUrl({
    groups: feeds.flatMap(({ groups }) => groups),
    endpoint: `https://127.0.0.1:${port}`,
  });
  return { hub, url, link: relay.child };
}

/**
 * Starts Chromium. The result opens a page in which our client reads from a URL.
 * @type {(scope: Scope) => Promise<(url: string) => Promise<Reader>>}
 */
export async function startBrowser(scope) {
  const script = await readFile(
    new URL("clients/typescript/dist/browser.js", ROOT),
  );
  const server = http.createServer(({ url }, response) => {
    const isScript = url === "/client.js";
    const type = isScript ? "text/javascript" : "text/html";
    response.writeHead(200, { "content-type": type });
    response.end(isScript ? script : "<!doctype html><title>page</title>");
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  scope.after(() => server.close());
  const { port } = /** @type {AddressInfo} */ (server.address());
  const browser = await Browser.launch(
    { welcome: scope.after },
    { breaksConnections: true, ignoreHTTPSErrors: true },
  );
  return async (url) => {
    const page = await browser.page();
    await page.goto(`http://127.0.0.1:${port}/`);
    const seen = await page.evaluateHandle(readInPage, url);
    return () => seen.jsonValue();
  };
}

/**
 * Runs in the page.
 * @param {string} url
 */
async function readInPage(url) {
  const { OncewireClient } = await import(`${location.origin}/client.js`);
  const client = new OncewireClient({ getUrl: () => url });
  /** @type {Seen} */
  const seen = { arrivals: [], disconnects: 0 };
  client.on("disconnected", () => seen.disconnects++);
  await client.start();
  void (async () => {
    for await (const { group, data } of client.messages()) {
      const { sentAt } = data.json;
      seen.arrivals.push({ group, sentAt, arrivedAt: Date.now() });
    }
  })();
  return seen;
}

/** @type {(scope: Scope, url: string) => Promise<Reader>} */
export async function readWithAzureSdk(scope, url) {
  const client = await Client.connect(scope, undefined, { url });
  /** @type {Arrival[]} */
  const arrivals = [];
  /** @param {{ message: { data: import("./scenarios.mjs").Sent } }} event */
  function onMessage({ message: { data } }) {
    const { group, sentAt } = data;
    arrivals.push({ group, sentAt, arrivedAt: Date.now() });
  }
  // The SDK tells messages from the REST API apart by their `from`.
  client.sdk.on("group-message", onMessage);
  client.sdk.on("server-message", onMessage);
  return async () => ({ arrivals, disconnects: client.disconnections });
}
