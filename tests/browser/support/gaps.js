/** Tests for any browser: what a page reads or publishes arrives once, or the page is told. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Reader } from "../../tools/js/reader.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { provideNpm } from "./react.js";

const GROUP = "room.lobby";
const NOTICE = "Some messages may be missing here.";

/** A session that ends within a test was ended by its client. */
const CONFIG = `
session_retention_seconds = 3600
[[hubs."chat".history]]
groups = "room.**"
messages_max = 100
[[hubs."chat".presence]]
groups = "room.**"
`;

const HTML = `<!doctype html><link rel="icon" href="data:,">
<script type="module">
  import { OncewireClient } from "/client.js";
  globalThis.OncewireClient = OncewireClient;
</script>`;

/** A gateway, and a tab with an empty page that has `OncewireClient`. */
class Scene {
  static async start(t, openTab) {
    const scene = new Scene();
    scene.tab = await openTab();
    t.after(() => scene.tab.isClosed() || scene.tab.close());
    scene.gateway = await Gateway.start(t, { toml: CONFIG, disk: true });
    scene.link = await Link.start(t, scene.gateway.address);
    scene.hub = new Hub("chat", scene.gateway.connectionString, {
      retrySeconds: 240,
    });
    scene.origin = await servePage(t);
    await scene.tab.goto(scene.origin);
    return scene;
  }

  clientUrl() {
    const roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
    return this.hub.clientUrl({ user: "ada", roles });
  }

  /** The URL of the group's events through the link, and a token for it. */
  async events() {
    const { accessKey } = this.gateway;
    const settings = `Endpoint=${this.link.endpoint};AccessKey=${accessKey};`;
    const options = { user: "ada", groups: [GROUP] };
    const clientUrl = await new Hub("chat", settings).clientUrl(options);
    const { searchParams } = new URL(clientUrl);
    const url = `${this.link.endpoint}/client/hubs/chat/groups/${GROUP}/events`;
    return { url, token: searchParams.get("access_token") };
  }

  async publish(...texts) {
    for (const text of texts) await this.hub.publish(GROUP, { text });
  }

  hasMembers(count) {
    return until(`${count} members`, async () => {
      const route = `chat/groups/${GROUP}/connections`;
      const { body } = await fetchRest(this.gateway, "GET", route);
      return body.value.length === count;
    });
  }

  /** Keeps the tab from the gateway while `meanwhile` runs. */
  async cutOff(meanwhile) {
    this.link.down.isStalled = true;
    this.link.cut();
    await this.hasMembers(0);
    await meanwhile();
    this.link.mend();
  }

  /** Waits until the last of the page's `seen` is `last`, and returns them all. */
  seenThrough(last) {
    return until(`"${last}" in the page`, async () => {
      const seen = await this.tab.evaluate(() => globalThis.seen);
      return seen.at(-1) === last && seen;
    });
  }
}

async function servePage(t) {
  const client = repositoryFile("clients/typescript/dist/browser.js");
  const script = await readFile(client);
  const server = createServer(({ url }, response) => {
    const isScript = url === "/client.js";
    const type = isScript ? "text/javascript" : "text/html";
    response.setHeader("content-type", type);
    response.end(isScript ? script : HTML);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}/`;
}

/** Runs in the page. */
function readEvents({ url, token }) {
  globalThis.seen = [];
  const source = new EventSource(`${url}?access_token=${token}`);
  // The browser's own event `open` comes with the headers, before the stream has an id to continue from.
  source.addEventListener("start", () => seen.push("open"), { once: true });
  source.addEventListener("gap", () => seen.push("gap"));
  source.addEventListener("message", ({ data }) =>
    seen.push(JSON.parse(data).data),
  );
}

async function cutBeforeFirstMessage(scene) {
  await scene.tab.evaluate(readEvents, await scene.events());
  await scene.seenThrough("open");
  await scene.cutOff(() => scene.publish("1", "2", "3"));
  await scene.hasMembers(1);
  await scene.publish("4");
  assert.deepEqual(await scene.seenThrough("4"), ["open", "1", "2", "3", "4"]);
}

async function missExcludedAndRemoval(scene) {
  await scene.tab.evaluate(readEvents, await scene.events());
  await scene.seenThrough("open");
  await scene.publish("1");
  await scene.seenThrough("1");
  await scene.cutOff(async () => {
    await scene.hub.publish(GROUP, { text: "2" }, { excluded: ["other"] });
    await scene.publish("3");
  });
  assert.deepEqual(await scene.seenThrough("3"), ["open", "1", "gap", "3"]);

  await scene.hub.removeUserFromGroup("ada", GROUP);
  await scene.publish("4");
  await scene.hub.addUserToGroup("ada", GROUP);
  await scene.publish("5");
  const seen = await scene.seenThrough("5");
  assert.deepEqual(seen.slice(4), ["gap", "gap", "5"]);
}

/** Runs in the page. The test's first `EventSource` can be ended for good, as by an expired token. */
function startFollowing({ url, token }) {
  globalThis.seen = [];
  globalThis.EventSource = class extends EventSource {
    constructor(address) {
      super(address);
      globalThis.source = this;
      this.addEventListener("start", () => seen.push("start"));
    }
  };
  globalThis.stopFollowing = follow(
    url,
    async () => token,
    ({ data }) => seen.push(data),
    () => seen.push("gap"),
  );
}

async function reopenBeforeFirstMessage(scene) {
  const content = docsPage("docs/guides/sse.md").block("js");
  await scene.tab.addScriptTag({ content });
  const { url, token } = await scene.events();
  await scene.tab.evaluate(startFollowing, { url: `${url}?rewind=20`, token });
  await scene.seenThrough("start");
  await scene.tab.evaluate(() => source.close());
  // More than the rewind.
  const texts = Array.from({ length: 25 }, (_, index) => `${index}`);
  await scene.publish(...texts);
  await scene.tab.evaluate(() => source.dispatchEvent(new Event("error")));
  assert.deepEqual(await scene.seenThrough("24"), ["start", "start", ...texts]);
}

async function followWithoutRewind(scene) {
  const content = docsPage("docs/guides/sse.md").block("js");
  await scene.tab.addScriptTag({ content });
  await scene.publish("old");
  await scene.tab.evaluate(startFollowing, await scene.events());
  await scene.seenThrough("start");
  await scene.publish("new");
  assert.deepEqual(await scene.seenThrough("new"), ["start", "new"]);

  await scene.tab.evaluate(() => stopFollowing());
  await scene.hasMembers(0);
}

/** Runs in the page. Stops while `getToken` is pending, and returns the number of `EventSource`s that were opened. */
async function stopBeforeToken({ url, token }) {
  let opened = 0;
  globalThis.EventSource = class extends EventSource {
    constructor(address) {
      super(address);
      opened += 1;
    }
  };
  const pending = Promise.resolve(token);
  const stop = follow(url, () => pending);
  stop();
  await pending;
  return opened;
}

async function stopWhileOpening(scene) {
  const content = docsPage("docs/guides/sse.md").block("js");
  await scene.tab.addScriptTag({ content });
  const events = await scene.events();
  assert.equal(await scene.tab.evaluate(stopBeforeToken, events), 0);
}

/** Runs in the page. */
async function saveOnLeaving({ url, group }) {
  const client = new OncewireClient({ getUrl: () => url });
  const save = (text) => () => {
    client.publish(group, { text }).catch(() => {});
  };
  addEventListener("pagehide", save("early pagehide"));
  await client.start();
  await client.join(group);
  addEventListener("pagehide", save("late pagehide"));
  document.addEventListener("visibilitychange", save("visibilitychange"));
}

async function publishWhileLeaving(scene, leave) {
  const url = await scene.clientUrl();
  await scene.tab.evaluate(saveOnLeaving, { url, group: GROUP });
  await leave(scene);
  await scene.hasMembers(0);
  const { value } = await scene.hub.history(GROUP);
  const texts = value.map(({ data }) => data);
  assert.deepEqual(texts.toSorted(), [
    "early pagehide",
    "late pagehide",
    "visibilitychange",
  ]);
}

/** Runs in the page. */
async function saveBeforeUnload({ url, group }) {
  const client = new OncewireClient({ getUrl: () => url });
  await client.start();
  addEventListener("beforeunload", () => {
    client.publish(group, { text: "draft" }).catch(() => {});
  });
}

async function publishBeforeUnload(scene) {
  const url = await scene.clientUrl();
  await scene.tab.evaluate(saveBeforeUnload, { url, group: GROUP });
  await scene.tab.reload();
  await until("the draft", async () => {
    const { value } = await scene.hub.history(GROUP);
    return value[0]?.data === "draft";
  });
}

/** Runs in the page. */
async function openGroupWhenConnected({ url, group }) {
  Object.assign(globalThis, { seen: [], warnings: [] });
  console.warn = (text) => warnings.push(text);
  const client = new OncewireClient({ getUrl: () => url });
  client.on("connected", async () => {
    await client.group(group).ready;
    seen.push(`handle ${seen.length + 1}`);
  });
  await client.start();
}

async function warnOfDoubledHandles(scene) {
  const url = await scene.clientUrl();
  await scene.tab.evaluate(openGroupWhenConnected, { url, group: GROUP });
  await scene.seenThrough("handle 1");
  for (const count of [2, 3]) {
    await scene.gateway.kill();
    await scene.gateway.launch();
    await scene.seenThrough(`handle ${count}`);
  }
  const warnings = await scene.tab.evaluate(() => globalThis.warnings);
  assert.equal(warnings.length, 1, warnings.join("\n"));
  assert.match(warnings[0], /connected/);
}

/** Starts the tutorial's server for the scene's gateway, and returns its origin. */
async function startChatRoom(t, { gateway }) {
  const tutorial = docsPage("docs/tutorials/chat-room.md");
  const reader = await Reader.start(t);
  const port = await freePort();
  await provideNpm(reader);
  await reader.run(tutorial.block("sh", "npm install")).done();
  const server = tutorial
    .block("js", "express")
    .replace(/7080|3000/g, (old) => (old === "7080" ? gateway.port : port))
    .replace(/(?<=const key = ")[^"]+/, gateway.accessKey)
    .replace("<!doctype html>", '$&<link rel="icon" href="data:,">');
  await reader.paste("server.mjs", server);
  await reader.paste("page.jsx", tutorial.block("jsx", "createRoot"));
  await reader
    .run(tutorial.block("sh", "esbuild page.jsx"))
    .printed(/^listening$/);
  return `http://127.0.0.1:${port}`;
}

/** Runs in the page. Until `wake()`, the client gets no URL for a new session. */
function fallAsleep() {
  const { fetch } = globalThis;
  const awake = new Promise((resolve) => (globalThis.wake = resolve));
  globalThis.fetch = (...args) => awake.then(() => fetch(...args));
}

async function sleepInChatRoom(scene, t) {
  const { tab, hub } = scene;
  const linesThrough = (last) =>
    until(`"${last}" in the list`, async () => {
      const lines = await tab.evaluate(() =>
        [...document.querySelectorAll("li")].map((item) => item.textContent),
      );
      return lines.at(-1) === last && lines;
    });
  await scene.publish("m0");
  await tab.goto(await startChatRoom(t, scene));
  await linesThrough(": m0");

  await tab.evaluate(fallAsleep);
  await hub.request("POST", ":closeConnections");
  await scene.hasMembers(0);
  const texts = Array.from({ length: 150 }, (_, index) => `m${index + 1}`);
  await scene.publish(...texts);
  await tab.evaluate(() => wake());
  const later = texts.slice(51).map((text) => `: ${text}`);
  const expected = [": m0", `${NOTICE}: m51`, ...later];
  assert.deepEqual(await linesThrough(": m150"), expected);
}

const CASES = {
  "an EventSource that is cut off before its first message catches up":
    cutBeforeFirstMessage,
  "an EventSource gets a gap for a send with `excluded`, and for a removal":
    missExcludedAndRemoval,
  "the guide's follow() continues from the event `start`":
    reopenBeforeFirstMessage,
  "the guide's follow() rewinds only on request, and can be stopped":
    followWithoutRewind,
  "the guide's follow() can be stopped while it waits for a token":
    stopWhileOpening,
  "what a page publishes in `beforeunload` arrives": publishBeforeUnload,
  "opening a group at each `connected` causes one warning":
    warnOfDoubledHandles,
  "the chat room shows a notice after a sleep through 150 messages":
    sleepInChatRoom,
};

const WAYS_TO_LEAVE = {
  close: ({ tab }) => tab.close(),
  navigation: ({ tab, origin }) => tab.goto(`${origin}next`),
  reload: ({ tab }) => tab.reload(),
};

/**
 * Runs the cases as subtests of `t`. `openTab` returns a new tab of Playwright or Puppeteer. `ways` names the
 * ways to leave a page in which the browser keeps its sockets open through `pagehide`.
 */
export async function testGaps(t, openTab, ways) {
  for (const [title, run] of Object.entries(CASES)) {
    await t.test(title, async (t) => run(await Scene.start(t, openTab), t));
  }
  for (const way of ways) {
    const title = `what a page publishes at a ${way} arrives, and its session ends`;
    await t.test(title, async (t) =>
      publishWhileLeaving(await Scene.start(t, openTab), WAYS_TO_LEAVE[way]),
    );
  }
}
