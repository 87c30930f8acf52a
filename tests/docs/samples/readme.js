/**
 * The samples of the README, and the commands that the pages run in the repository.
 */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { promisify } from "node:util";

import { WebPubSubServiceClient } from "@azure/web-pubsub";

import { clientUrl } from "../../tools/js/client.js";
import { Gateway } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Reader } from "../../tools/js/reader.js";
import { until } from "../../tools/js/waiting.js";
import { withOurClients, assertIncludes } from "./setup.js";

const README = page("README.md");
const HANDLERS = page("docs/guides/event-handlers.md");

test("the README's command starts a gateway, to which Azure's SDK sends a first message", async (t) => {
  const guide = page("docs/guides/from-azure.md");
  const reader = await Reader.start(t);
  const url = (
    await reader.run(README.block("sh", "cargo run")).printed(/^client URL: /)
  ).replace("client URL: ", "");
  await reader.paste("hello.mjs", guide.block("js", "WebPubSubClient"));
  const command = guide.block("sh", "hello.mjs").replace("<client URL>", url);
  assert.deepEqual(await reader.runPrinted(command).done(), [
    "hello from JavaScript",
  ]);
});

test("the README installs the gateway and the client with the commands of the tested tutorials", () => {
  const install = page("docs/tutorials/install.md").block("sh", "oncewire dev");
  assert.ok(install.startsWith(README.block("sh", "cargo install")));
  assert.equal(
    README.block("sh", "npm install"),
    page("docs/basics/quickstart.md").block("sh", "npm install"),
  );
});

test("the README's client reports a gap for the direct messages of a lost session", async (t) => {
  const { reader, gateway } = await withOurClients(t);
  const hub = new WebPubSubServiceClient(gateway.connectionString, "chat", {
    allowInsecureConnection: true,
  });
  const { url } = await hub.getClientAccessToken({ userId: "ada" });
  // Stands in for the README's server. A new session has to wait for a line of input.
  const server = `
    import { once } from "node:events";
    let isAsleep = false;
    async function fetch(route) {
      if (route === "/api/hello") {
        isAsleep = true;
        return console.log("started");
      }
      if (isAsleep) await once(process.stdin, "data");
      isAsleep = false;
      return new Response("${url}");
    }
  `;
  await reader.paste("page.mjs", server + README.block("js", "OncewireClient"));
  const client = reader.run("exec node page.mjs");
  const send = (text) =>
    hub.sendToUser("ada", text, { contentType: "text/plain" });
  await client.printed(/^started$/);
  await hub.closeUserConnections("ada");
  await send("missed");
  client.child.stdin.write("wake up\n");
  await client.printed(/may have missed/);
  await send("later");
  await client.printed(/^later$/);

  assert.deepEqual(client.lines, [
    "started",
    "this client may have missed messages",
    "later",
  ]);
});

test("the README's dialogue is what a gateway says, but for the fields that it omits", async (t) => {
  const gateway = await Gateway.start(t);
  const url = await clientUrl(gateway.endpoint, { groups: ["lobby"] });
  const client = await JsonClient.connect(t, url);
  const { connectionId, reconnectionToken } = await client.connected();
  const dialogue = README.block("text", "sequenceAck")
    .replace('"C"', JSON.stringify(connectionId))
    .replace('"T"', JSON.stringify(reconnectionToken));
  let next = 0;
  for (const line of dialogue.trim().split("\n")) {
    if (line.startsWith(">")) {
      client.send(JSON.parse(line.slice(1)));
    } else if (line.startsWith("<")) {
      const frame = await until(line, () => client.frames[next]);
      assertIncludes(frame, JSON.parse(line.slice(1)));
      next += 1;
    } else {
      // The ack is lost with the socket.
      await client.lose();
      next = client.frames.length;
      await client.recover();
    }
  }
  await client.ping();
  const rest = client.frames.slice(next);
  assert.deepEqual(rest, [{ type: "pong" }]);
});

test("the documented repository commands exist", async () => {
  const { stdout } = await promisify(execFile)(
    repositoryFile(README.block("sh", "tests/run").trim()),
    ["--list"],
  );
  assert.match(stdout, /^sdk-js$/m);
  // events_example.test.js runs what these two run, on ports that are free.
  assert.equal(
    HANDLERS.block("sh", "event-handler/oncewire.toml"),
    "oncewire serve --config web-demo/event-handler/oncewire.toml\n",
  );
  assert.equal(
    HANDLERS.block("sh", "npm ci"),
    "cd web-demo/event-handler && npm ci && npm start\n",
  );
  const example = JSON.parse(
    await readFile(
      repositoryFile("web-demo/event-handler/package.json"),
      "utf8",
    ),
  );
  assert.deepEqual(example.scripts, {
    start: "node server.js",
    chat: "node client.js",
  });
});
