/** Pages whose WebSockets are blocked, and whose gateway has another origin. It works in both browsers. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import http from "node:http";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { until, within } from "../../tools/js/waiting.js";
import { startNginx } from "./nginx.js";

const CONFIG = `
session_retention_seconds = 600
[[hubs."chat".presence]]
groups = "room.**"
`;
const ROLES = ["webpubsub.sendToGroup", "webpubsub.joinLeaveGroup"];

const numbers = (count) => Array.from({ length: count }, (_, at) => at + 1);

/** One origin's pages, each with a client that is a member of a group. */
export class Site {
  #newTab;

  /** `newTab` returns a tab of Playwright or Puppeteer. */
  static async start(t, newTab, toml = "") {
    const site = new Site();
    site.#newTab = newTab;
    const gateway = await Gateway.start(t, { toml: toml + CONFIG, disk: true });
    site.gateway = gateway;
    site.hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
    const script = await readFile(
      repositoryFile("clients/typescript/dist/browser.js"),
    );
    const server = http.createServer(({ url }, response) => {
      const isScript = url === "/client.js";
      const type = isScript ? "text/javascript" : "text/html";
      response.writeHead(200, { "content-type": type });
      response.end(isScript ? script : "<!doctype html><title>page</title>");
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close());
    site.origin = `http://127.0.0.1:${server.address().port}`;
    return site;
  }

  /** Opens a tab until the end of test `t`, and begins to start its client. A `tokenSuffix` spoils the token. */
  async open(t, { endpoint }, group, { tokenSuffix = "", ...options } = {}) {
    const tab = await this.#newTab();
    t.after(() => tab.isClosed() || tab.close());
    await tab.goto(this.origin);
    const claims = { roles: ROLES, groups: [group], endpoint };
    const url = (await this.hub.clientUrl(claims)) + tokenSuffix;
    await tab.evaluate(startClient, { url, group, options });
    return tab;
  }

  untilMembers(group, count) {
    return until(
      `${count} members`,
      async () => (await this.hub.presence(group)).length === count,
    );
  }

  /** Like `open`, but waits until the client is connected. */
  async connect(...parameters) {
    const tab = await this.open(...parameters);
    await within(
      "the client's start",
      tab.evaluate(() => started),
    );
    return tab;
  }
}

/** Runs in the page. */
async function startClient({ url, group, options }) {
  const { OncewireClient } = await import(`${location.origin}/client.js`);
  globalThis.client = new OncewireClient({ getUrl: () => url, ...options });
  globalThis.seen = { values: [], errors: [], ends: 0, lostSessions: 0 };
  globalThis.publish = (json) => client.publish(group, { json });
  client.on("error", ({ message }) => seen.errors.push(message));
  client.on("disconnected", () => seen.ends++);
  client.on("sessionLost", () => seen.lostSessions++);
  globalThis.started = client.start().then(() => {
    void (async () => {
      for await (const { data } of client.messages()) {
        seen.values.push(data.json);
      }
    })();
  });
}

export const stateOf = (tab) =>
  tab.evaluate(() => ({ ...seen, transport: client.transport }));

/** The tests that each browser must pass. */
export async function testThroughNginx(t, site) {
  const { gateway } = site;
  const nginx = await startNginx(t, gateway);

  await t.test("a killed gateway loses and repeats nothing", async (t) => {
    const writer = await site.connect(t, nginx, "kill");
    const reader = await site.connect(t, nginx, "kill", {
      protocol: "protobuf",
    });
    // A few publishes are under way at any time, until the gateway is back.
    await writer.evaluate(() => {
      let count = 0;
      const lanes = Array.from({ length: 5 }, async () => {
        while (!globalThis.isDone) await publish(++count);
      });
      globalThis.published = Promise.all(lanes).then(() => count);
    });
    const received = async () => (await stateOf(reader)).values.length;
    await until("messages", async () => (await received()) >= 50);
    await gateway.kill();
    await gateway.launch();
    const before = await received();
    await until("more", async () => (await received()) >= before + 50);
    const count = await writer.evaluate(() => {
      globalThis.isDone = true;
      return published;
    });
    for (const tab of [writer, reader]) {
      const { values, errors, lostSessions, transport } = await until(
        "the last message",
        async () => {
          const state = await stateOf(tab);
          return state.values.at(-1) === count && state;
        },
      );
      assert.deepEqual(values, numbers(count));
      assert.deepEqual([transport, errors, lostSessions], ["http", [], 0]);
    }
  });

  await t.test("a tab that closes ends its session", async (t) => {
    const tab = await site.connect(t, nginx, "room.closed");
    await site.untilMembers("room.closed", 1);
    await tab.close({ runBeforeUnload: true });
    await site.untilMembers("room.closed", 0);
  });

  await t.test("a page that is left ends its session", async (t) => {
    // The browser cancels the poll first. On a slow machine, neither the gateway's grace time nor a resume may
    // come before the page's end.
    const deaf = await startNginx(t, gateway, "proxy_ignore_client_abort on;");
    const tab = await site.connect(t, deaf, "room.left", { transport: "http" });
    await tab.evaluate(() => {
      const { fetch } = globalThis;
      globalThis.fetch = (url, options) =>
        url.includes("=open") ? new Promise(() => {}) : fetch(url, options);
    });
    await site.untilMembers("room.left", 1);
    await tab.goto(`${site.origin}/elsewhere`);
    await site.untilMembers("room.left", 0);
  });
}
