/** The samples of "Build a chat room" and of the pages of the React client and the server's client. */
import assert from "node:assert/strict";
import { mkdir, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { HttpProxy } from "../../../clients/typescript/test/support/http_proxy.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { publishMalformed } from "../../tools/js/malformed.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { BUILD_PATIENCE_MS, dev, Reader } from "../../tools/js/reader.js";
import { Browser } from "../support/browser.js";
import {
  applicationFolder,
  bundleFiles,
  PACKAGES,
  provideNpm,
  Scene,
} from "../support/react.js";

const IN_EDGE_RUNTIME = 'export const runtime = "edge";';

/** Its request's body is a connection string. */
const EDGE_ROUTE = `import { Hub, streamTexts } from "oncewire-client/server";
  export async function POST(request) {
    const hub = new Hub("chat", await request.text(), { retrySeconds: 240 });
    await hub.publish("room.edge", { binary: Uint8Array.of(255) });
    await hub.transaction([{ group: "room.edge", data: { json: 1 } }]);
    const start = (controller) => {
      controller.enqueue("a\\ud83d");
      controller.enqueue("\\ude00b");
      controller.close();
    };
    await hub.stream("room.edge", () => new ReadableStream({ start }), { id: "a" });
    const { value } = await hub.history("room.edge");
    const nowhere = new Hub("chat", "Endpoint=http://127.0.0.1:2;AccessKey=a", { retrySeconds: 0 });
    const failures = [
      hub.getSubscription("none"),
      hub.history("room.edge", { signal: AbortSignal.abort() }),
      nowhere.publish("room.edge", { text: "" }),
    ].map((call) => call.catch(({ name, code }) => (name === "RefusedError" ? code : name)));
    return Response.json({
      runtime: typeof EdgeRuntime,
      data: value.slice(0, 2).map(({ data }) => data),
      text: streamTexts(value).get("a"),
      failures: await Promise.all(failures),
    });
  }`;

/** A page that shows Ada the component `name` of component.jsx. */
function pageOf(name) {
  return `import { OncewireProvider } from "oncewire-client/react";
    import { createRoot } from "react-dom/client";
    import { ${name} } from "./component.jsx";
    createRoot(document.getElementById("root")).render(
      <OncewireProvider user="ada" getUrl={() => fetch("/api/url?user=ada", { method: "POST" })}>
        <${name} user="ada" />
      </OncewireProvider>,
    );`;
}

test("the chat room has messages, presence and older messages, and outlasts a killed gateway", async (t) => {
  const tutorial = docsPage("docs/tutorials/chat-room.md");
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, refusals: [404] },
  );
  const reader = await Reader.start(t);
  const port = await freePort();
  await provideNpm(reader);
  const kill = await reader
    .run(tutorial.block("sh", "oncewire dev"))
    .printed(/^kill -9 \d+$/);
  await reader.run(tutorial.block("sh", "npm install")).done();
  await reader.paste(
    "server.mjs",
    tutorial
      .block("js", "express")
      .replace(/7080|3000/g, (number) =>
        number === "7080" ? reader.port : port,
      ),
  );
  await reader.paste("page.jsx", tutorial.block("jsx", "createRoot"));
  await reader
    .run(tutorial.block("sh", "esbuild page.jsx"))
    .printed(/^listening$/);

  const [ada, bob] = [await browser.page(), await browser.page()];
  await ada.goto(`http://127.0.0.1:${port}/?user=ada`);
  await bob.goto(`http://127.0.0.1:${port}/?user=bob`);
  await ada.getByLabel("Message").fill("h");
  await bob.getByText("Here: ada (typing), bob").waitFor();
  const lines = [];
  for (let number = 1; number <= 25; number++) {
    if (number === 10) await reader.run(kill).done();
    await ada.getByLabel("Message").fill(`m${number}`);
    await ada.keyboard.press("Enter");
    lines.push(`ada: m${number}`);
  }
  for (const page of [ada, bob]) {
    await page.getByText("ada: m25").waitFor();
    assert.deepEqual(await page.locator("li").allTextContents(), lines);
  }
  await bob.reload();
  await bob.getByText("Here: ada, bob", { exact: true }).waitFor();
  await bob.getByText("Older messages").click();
  await bob.getByText("ada: m1", { exact: true }).waitFor();
  assert.deepEqual(await bob.locator("li").allTextContents(), lines);

  // Any user can publish anything. A reload gets it from the rewind, and then from history.
  const route = `http://127.0.0.1:${port}/api/url?user=eve`;
  const url = await (await fetch(route, { method: "POST" })).text();
  await publishMalformed(t, url, "room.lobby", { text: "hi" });
  await bob.reload();
  await bob.getByText("Older messages").click();
  await bob.getByText("ada: m25").waitFor();
  await bob.getByLabel("Message").fill("still here");
  await bob.keyboard.press("Enter");
  await ada.getByText("bob: still here").waitFor();

  // A member whose socket drops can't clear its mark, and stays in the list.
  const eve = await JsonClient.connect(t, url);
  const metadata = { doing: " (typing)" };
  eve.send({ type: "joinGroup", group: "room.lobby", metadata });
  await ada.getByText("eve (typing)").waitFor();
  eve.socket.terminate();
  await ada.getByText("eve (away)").waitFor();
  assert.deepEqual(tutorial.leftOut(), []);
});

test("the page of a database loads once it has joined, on each change, and after each gap", async (t) => {
  const guide = docsPage("docs/guides/live-data.md");
  const scene = await Scene.start(t);
  scene.roles = ["webpubsub.joinLeaveGroup.orders.ada"];
  const script = await bundleFiles(t, {
    "page.jsx": pageOf("Orders"),
    "component.jsx": guide.block("jsx", "useGroup"),
  });
  const orders = [];
  const addOrder = async () => {
    const id = orders.length + 1;
    orders.push({ id, status: `order ${id}` });
    await scene.hub.publish("orders.ada", { json: { id } });
  };
  const page = await scene.browser.page();
  await page.route("**/page.js", (route) => route.fulfill({ body: script }));
  let loads = 0;
  await page.route("**/api/orders", (route) => {
    loads++;
    return route.fulfill({ json: orders });
  });
  // An order comes right before each join, and so is announced to nobody.
  await scene.browser.routeSockets(page, (socket) => {
    const server = socket.connectToServer();
    socket.onMessage(async (text) => {
      if (JSON.parse(text).type === "joinGroup") await addOrder();
      server.send(text);
    });
  });
  const shows = async (count) => {
    await page.getByText(`order ${count}`).waitFor();
    assert.equal(loads, count);
  };

  await page.goto(scene.origin);
  await shows(1);
  for (const count of [2, 4, 6]) {
    await addOrder();
    await shows(count);
    await scene.hub.request("POST", ":closeConnections");
    await shows(count + 1);
  }
});

test("the dashboard shows its server's snapshots, and survives malformed ones", async (t) => {
  const guide = docsPage("docs/guides/dashboards.md");
  const scene = await Scene.start(t, { toml: guide.block("toml") });
  scene.roles = ["webpubsub.joinLeaveGroup.stats.memory"];
  const script = await bundleFiles(t, {
    "page.jsx": pageOf("Memory"),
    "component.jsx": guide.block("jsx", "useLatest"),
  });
  const page = await scene.browser.page();
  await page.route("**/page.js", (route) => route.fulfill({ body: script }));
  await page.goto(scene.origin);
  await page.getByText("No value yet").waitFor();

  let megabytes = 0;
  const showValidValue = async () => {
    const json = { freeBytes: ++megabytes * 1e6 };
    await scene.hub.publish("stats.memory", { json }, { latest: true });
    await page.getByText(`${megabytes} MB free`, { exact: true }).waitFor();
  };
  await showValidValue();
  const url = await scene.workerUrl("eve");
  await publishMalformed(t, url, "stats.memory", { freeBytes: 0 }, async () => {
    const valid = page.getByText(`${megabytes} MB free`, { exact: true });
    await valid.waitFor({ state: "detached" });
    await showValidValue();
  });

  await scene.hub.publish("stats.memory", { text: "not a value" });
  await page.getByText("No value yet").waitFor();
  const folder = await applicationFolder(t);
  await writeFile(
    path.join(folder, "publish.mjs"),
    guide.block("js", "hub.publish"),
  );
  const reader = await Reader.start(t);
  reader.runPrinted(`cd "${folder}"; exec "${process.execPath}" publish.mjs`, {
    env: { ONCEWIRE_CONNECT: scene.gateway.connectionString },
  });
  await page.getByText(/^\d+ MB free$/).waitFor();
  assert.deepEqual(guide.leftOut(), []);
});

test("Next.js renders the guide's provider and chat on the server, and they work in the browser", async (t) => {
  const guide = docsPage("docs/clients/oncewire-react.md");
  assert.ok(
    docsPage("docs/tutorials/chat-room.md").blocks.some(({ text }) =>
      text.includes(guide.block("sh", "npm pack")),
    ),
  );
  const scene = await Scene.start(t);
  const reader = await Reader.start(t);
  const folder = await applicationFolder(t);
  const rewrites = [
    { source: "/api/:rest*", destination: `${scene.origin}/api/:rest*` },
  ];
  const serverGuide = docsPage("docs/clients/oncewire-server.md");
  const files = {
    "app/api/url/route.js": serverGuide.block("js", "POST()") + IN_EDGE_RUNTIME,
    "app/edge/route.js": EDGE_ROUTE + IN_EDGE_RUNTIME,
    "next.config.mjs": `export default { turbopack: { root: "${path.dirname(folder)}" }, rewrites: async () => ${JSON.stringify(rewrites)} };`,
    "app/realtime.jsx": guide.block("jsx", "OncewireProvider"),
    "app/chat.jsx": guide.block("jsx", "useOncewireChat"),
    "app/layout.jsx": `import { Realtime } from "./realtime";
      export const metadata = { icons: "data:," };
      export default ({ children }) => <html><body><Realtime user="ada">{children}</Realtime></body></html>;`,
    "app/others.jsx": `"use client";
      import { useConnection, useMessages, usePresence, useStream } from "oncewire-client/react";
      export function Others() {
        const { members } = usePresence("room.1", { metadata: {} });
        const { stream } = useStream("room.1", "a");
        return <h1>{[useConnection().status, members.length, useMessages("room.1").messages.length, stream?.status ?? "none"].join()}</h1>;
      }`,
    "app/page.jsx": `import { Chat } from "./chat";
      import { Others } from "./others";
      export default () => <><Others /><Chat /></>;`,
  };
  for (const route of ["api/url", "edge"])
    await mkdir(path.join(folder, "app", route), { recursive: true });
  for (const [name, text] of Object.entries(files))
    await writeFile(path.join(folder, name), text);
  const port = await freePort();
  const next = (command, env) =>
    reader.runPrinted(
      `cd "${folder}"; exec "${PACKAGES}/.bin/next" ${command}`,
      { env: { NEXT_TELEMETRY_DISABLED: "1", ...env } },
    );
  await next("build").done(BUILD_PATIENCE_MS);
  await next(`start --hostname 127.0.0.1 --port ${port}`, {
    ONCEWIRE_CONNECT: scene.gateway.connectionString,
  }).printed(/Ready/);

  await t.test(
    "Hub works in the edge runtime, although responses are lost",
    async (t) => {
      const proxy = await HttpProxy.start(t, scene.gateway);
      proxy.loseEveryOther(":send", ":transaction", ":append", "GET");
      const response = await fetch(`http://127.0.0.1:${port}/edge`, {
        method: "POST",
        body: proxy.connectionString,
      });
      assert.deepEqual(await response.json(), {
        runtime: "string",
        data: ["/w==", 1],
        text: "a😀b",
        failures: ["NotFound", "AbortError", "UnavailableError"],
      });
      assert.ok(proxy.lost >= 4);
    },
  );

  await t.test(
    "the server's guide publishes and reads in Node.js",
    async () => {
      await dev(reader);
      await writeFile(
        path.join(folder, "publish.mjs"),
        serverGuide.block("js", "hub.publish"),
      );
      await symlink(folder, path.join(reader.folder, "application"));
      const commands = `${serverGuide.block("sh", "export")}node application/publish.mjs`;
      const [line] = await reader.run(commands).done();
      assert.match(line, /^hello,1,2,one ,?two,?$/);
      assert.deepEqual(serverGuide.leftOut(), []);
    },
  );

  await scene.publish({
    type: "question",
    answerId: "a",
    userId: "bob",
    message: { id: "q", parts: [{ type: "text", text: "Earlier" }] },
  });
  await scene.writer("a")(["Long ago"], { end: true });
  const page = await scene.browser.page();
  const response = await page.goto(`http://127.0.0.1:${port}`);
  assert.match(
    await response.text(),
    /<h1>idle,0,0,none<.*<input name="text"/s,
  );
  await page.getByText("connected,1,2,complete").waitFor();
  await page.getByText("Earlier").waitFor();
  await page.locator("input").fill("Why?");
  await page.keyboard.press("Enter");
  await (await scene.job()).write(["Because"]);
  await page.getByText("Because").waitFor();
  await page.reload();
  await page.getByText("Because").waitFor();
  await page.getByText("Stop").click();
  await scene.completed(1);

  const model = `import { APICallError } from "ai";
    import { MockLanguageModelV3 } from "ai/test";
    const chunks = [
      { type: "reasoning-start", id: "r" },
      { type: "reasoning-delta", id: "r", delta: "Hm. " },
      { type: "text-start", id: "t" },
      { type: "text-delta", id: "t", delta: "So." },
    ];
    const busy = new APICallError({ message: "busy", statusCode: 429, responseHeaders: { "retry-after-ms": "1" } });
    let calls = 0;
    async function doStream() {
      // The SDK itself tries three times.
      if (++calls <= 3) throw busy;
      return { stream: ReadableStream.from(chunks) };
    }
    export const model = new MockLanguageModelV3({ doStream });`;
  await writeFile(path.join(folder, "model.mjs"), model);
  await writeFile(
    path.join(folder, "worker.mjs"),
    guide.block("js", "streamText"),
  );
  reader.runPrinted(`cd "${folder}"; exec "${process.execPath}" worker.mjs`, {
    env: { ONCEWIRE_CONNECT: scene.gateway.connectionString },
  });
  await page.locator("input").fill("And?");
  await page.keyboard.press("Enter");
  await page.getByText("Hm. So.").waitFor();
  await scene.completed(2);
  assert.deepEqual(guide.leftOut(), []);
});
