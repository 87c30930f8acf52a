/**
 * A tab in Chromium that shows a dashboard, chats and opens tickets, behind a slow link. At full size, the server
 * publishes 20 snapshots a second for as long as the titles say. Otherwise it publishes fewer, and faster.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync, readFileSync } from "node:fs";
import http from "node:http";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep, until, within } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";

const INTERVAL_MS = IS_FULL_SIZE ? 50 : 10;
const SNAPSHOT_BYTES = 15_000;
/** In bytes a second. */
const ONE_MBIT = 125_000;
const TCP_TABLE = "/proc/net/tcp";
const CLIENT = readFileSync(
  repositoryFile("clients/typescript/dist/browser.js"),
);

/** Runs in the page. */
async function startClient() {
  const { OncewireClient } = await import(`${location.origin}/client.js`);
  globalThis.seen = { values: [], bytes: 0, sockets: 0, losses: 0 };
  globalThis.WebSocket = class extends WebSocket {
    constructor(...parameters) {
      super(...parameters);
      seen.sockets++;
      this.addEventListener("message", ({ data }) => {
        // The client's reader would be a moment late for these counts.
        const { group, data: snapshot } = JSON.parse(data);
        if (group === "stats") seen.values.push(snapshot.number);
        if (group === "chat") seen.beforeChat = structuredClone(seen);
        seen.bytes += data.length;
      });
    }
  };
  globalThis.client = new OncewireClient({ getUrl: () => fetch("/url") });
  client.on("gap", () => seen.losses++);
  client.on("sessionLost", () => seen.losses++);
  client.on("connected", () => (seen.connectedAt = Date.now()));
  await client.start();

  globalThis.shown = {};
  for (const name of ["stats", "chat"]) {
    const handle = client.group(name);
    await handle.ready;
    void (async () => {
      for await (const { data } of handle) {
        shown[name] = { number: data.json.number, at: Date.now() };
      }
    })();
  }
}

class Desk {
  /** The groups that the next token allows. */
  allowed = ["stats", "chat"];
  tokens = 0;
  /** The number of the newest snapshot, and how many of them the gateway has confirmed. */
  newest = 0;
  published = 0;
  #timer;
  #calls = [];

  static async open(t, { toml = "", hasStoppedClock = false } = {}) {
    const desk = new Desk();
    const guests = [() => clearInterval(desk.#timer)];
    t.after(() => Promise.all(guests.map((leave) => leave())));
    desk.gateway = await Gateway.start(t, { toml, disk: true });
    desk.hub = new Hub("chat", desk.gateway.connectionString, {
      retrySeconds: 240,
    });
    desk.link = await Link.start(t, desk.gateway.address);
    desk.link.set({ bytesPerSecond: 4 * ONE_MBIT, delayMs: 25 });
    const server = http.createServer((request, response) =>
      desk.#serve(request, response),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close().closeAllConnections());
    const browser = await Browser.launch(
      { welcome: (leave) => guests.push(leave) },
      { breaksConnections: true },
    );
    desk.page = await browser.page();
    if (hasStoppedClock) {
      // The clock runs between these calls, and can only be stopped at a time in its future.
      await desk.page.clock.install({ time: Date.now() - 3_600_000 });
      await desk.page.clock.pauseAt(Date.now());
    }
    await desk.page.goto(`http://127.0.0.1:${server.address().port}/`);
    await within("the client's start", desk.page.evaluate(startClient));
    return desk;
  }

  async #serve({ url }, response) {
    if (url === "/client.js") {
      response.setHeader("content-type", "text/javascript").end(CLIENT);
    } else if (url === "/url") {
      this.tokens++;
      const roles = this.allowed.map(
        (group) => `webpubsub.joinLeaveGroup.${group}`,
      );
      const { endpoint } = this.link;
      response.end(await this.hub.clientUrl({ user: "ada", roles, endpoint }));
    } else {
      response.setHeader("content-type", "text/html").end("<!doctype html>");
    }
  }

  startSnapshots(bytes = SNAPSHOT_BYTES) {
    const rows = "x".repeat(bytes);
    const publish = async () => {
      const json = { number: ++this.newest, rows };
      const result = await this.hub.publish(
        "stats",
        { json },
        { latest: true },
      );
      if (!result.dropped) this.published++;
    };
    this.#timer = setInterval(() => this.#calls.push(publish()), INTERVAL_MS);
  }

  /** Waits until the gateway has confirmed `count` more snapshots. */
  snapshots(count) {
    const total = this.published + count;
    return until(`${count} snapshots`, () => this.published >= total);
  }

  /** Checks that the tab ends at the newest snapshot, with no step back and no gap, in its first session. */
  async finish() {
    clearInterval(this.#timer);
    await within("the last snapshots", Promise.all(this.#calls));
    this.link.mend();
    return until("the newest snapshot", async () => {
      const { seen, shown } = await this.#state();
      assert.equal(seen.losses, 0, "the tab has lost messages or its session");
      assert.deepEqual(stepsBack(seen.values), []);
      return shown.stats?.number === this.newest && seen;
    });
  }

  async chat() {
    await this.hub.publish("chat", { json: {} });
  }

  /** Waits for the chat line, and returns what the tab had seen before it. */
  async beforeChat() {
    const { seen, shown } = await until("the chat line", async () => {
      const state = await this.#state();
      return state.shown.chat && state;
    });
    return { ...seen.beforeChat, chatAt: shown.chat.at };
  }

  #state() {
    return this.page.evaluate(() => ({ seen, shown }));
  }
}

/** A resume may repeat the last value on the socket, which the client then skips. */
function stepsBack(values) {
  return values.filter((value, index) => value < values[index - 1]);
}

/** The bytes in the kernel's buffers on the way from the gateway to `socket`. */
function kernelBytes({ localPort, remotePort }) {
  const portOf = (address) => parseInt(address.split(":")[1], 16);
  const bytes = {};
  for (const line of readFileSync(TCP_TABLE, "utf8")
    .trim()
    .split("\n")
    .slice(1)) {
    const [, local, remote, , queues] = line.trim().split(/\s+/);
    const [sending, receiving] = queues
      .split(":")
      .map((hex) => parseInt(hex, 16));
    const ports = `${portOf(local)} ${portOf(remote)}`;
    if (ports === `${remotePort} ${localPort}`) bytes.sending = sending;
    if (ports === `${localPort} ${remotePort}`) bytes.receiving = receiving;
  }
  return bytes;
}

test("a tab that was cut off for 30 s gets at most 2 snapshots before the next chat line", async (t) => {
  const desk = await Desk.open(t);
  const { link, page } = desk;
  desk.startSnapshots();
  await page.waitForFunction(() => shown.stats);
  link.isRefusing = true;
  link.cut();
  await page.waitForFunction(() => client.status !== "connected");
  const earlier = await page.evaluate(() => seen.values.length);
  await desk.snapshots(IS_FULL_SIZE ? 600 : 50);
  await desk.chat();
  link.isRefusing = false;

  const { values, connectedAt, chatAt } = await desk.beforeChat();
  const count = values.length - earlier;
  t.diagnostic(
    `${count} snapshots and ${chatAt - connectedAt} ms between the resume and the chat line`,
  );
  assert.ok(count <= 2, `${count} snapshots`);
  await desk.finish();
});

test(
  "after 30 s at 1 Mbit/s, a chat line waits for the sockets' buffers and at most one more second of bytes",
  { skip: !existsSync(TCP_TABLE) && "only Linux shows its buffers" },
  async (t) => {
    const desk = await Desk.open(t);
    const { link } = desk;
    link.down.bytesPerSecond = ONE_MBIT;
    const startedAt = Date.now();
    desk.startSnapshots();
    await desk.snapshots(IS_FULL_SIZE ? 600 : 150);

    // The buffers must not drain between the chat line and their measurement.
    link.down.isStalled = true;
    const sentAt = Date.now();
    await desk.chat();
    const { sending, receiving } = kernelBytes(link.upstreamSocket);
    const passed = link.down.bytes;
    const queued = link.upstreamSocket.bytesRead - passed;
    link.down.isStalled = false;

    const { bytes, sockets, chatAt } = await desk.beforeChat();
    const buffered = sending + receiving + queued;
    const more = bytes - passed - buffered;
    // On a busy machine, the link is slower than its setting.
    const bytesPerMs = Math.round(passed / (sentAt - startedAt));
    t.diagnostic(
      `the chat line took ${chatAt - sentAt} ms; at the link's ${bytesPerMs} kB/s, the buffers drain in ${Math.round(buffered / bytesPerMs)} ms`,
    );
    t.diagnostic(
      `bytes before it: ${sending} in the gateway's kernel, ${receiving} in the link's kernel, ${queued} in the link's queue, ${more} elsewhere`,
    );
    assert.equal(sockets, 1);
    assert.ok(more <= ONE_MBIT, `${more} bytes beyond the buffers`);
    await desk.finish();
  },
);

test("a tab that is paused for 50 s of larger snapshots keeps its session", async (t) => {
  // The snapshots exceed the outbox's limit, which is 32 MiB by default.
  const toml = IS_FULL_SIZE ? "" : "outbox_bytes_max = 1048576";
  const desk = await Desk.open(t, { toml });
  const devtools = await desk.page.context().newCDPSession(desk.page);
  await devtools.send("Debugger.enable");
  const paused = once(devtools, "Debugger.paused");
  await devtools.send("Debugger.pause");
  desk.startSnapshots(40_000);
  await within("the pause", paused);
  await desk.snapshots(IS_FULL_SIZE ? 1_000 : 50);
  await devtools.send("Debugger.resume");

  const { values, sockets } = await desk.finish();
  t.diagnostic(
    `${values.length} of ${desk.published} snapshots arrived, on ${sockets} sockets`,
  );
});

test("no value goes backwards across a restart of the gateway", async (t) => {
  // History keeps the order of the values that the tab skips.
  const toml = `[[hubs."chat".history]]
    groups = "stats"
    messages_max = 1000`;
  const desk = await Desk.open(t, { toml });
  desk.startSnapshots(1_000);
  await desk.snapshots(20);
  await desk.gateway.kill();
  const total = desk.newest + 60;
  await until("the values of the outage", () => desk.newest >= total);
  await desk.gateway.launch();
  await desk.snapshots(40);

  const { values } = await desk.finish();
  const { value: kept } = await desk.hub.history("stats", { last: 1000 });
  t.diagnostic(
    `${desk.newest} values, ${kept.length} in history, ${values.length} in the tab`,
  );
  assert.deepEqual(stepsBack(kept.map(({ data }) => data.number)), []);
});

test("five tickets, a second apart, each open with one new token and without waiting", async (t) => {
  const desk = await Desk.open(t, { hasStoppedClock: !IS_FULL_SIZE });
  const { clock } = desk.page;
  // With a stopped clock, a client that waits for a timer never opens its ticket. The full size measures instead.
  if (!IS_FULL_SIZE) await clock.runFor(5_000);
  const times = [];
  for (let number = 1; number <= 5; number++) {
    const group = `ticket.${number}`;
    desk.allowed.push(group);
    const opening = desk.page.evaluate(async (group) => {
      const startedAt = performance.now();
      await client.group(group).ready;
      return Math.round(performance.now() - startedAt);
    }, group);
    times.push(await within(group, opening));
    assert.equal(desk.tokens, 1 + number);
    await (IS_FULL_SIZE ? sleep(1_000) : clock.runFor(1_000));
  }
  if (IS_FULL_SIZE) t.diagnostic(`the tickets took ${times.join(", ")} ms`);
});
