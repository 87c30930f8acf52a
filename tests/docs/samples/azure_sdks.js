/**
 * The samples of the guides to Azure's SDKs.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { rm } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";

import { clientUrl } from "../../tools/js/client.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { page } from "../../tools/js/pages.js";
import { ProxyProcess, UP } from "../../tools/js/proxy.js";
import { dev, Reader } from "../../tools/js/reader.js";
import { sleep, until, within } from "../../tools/js/waiting.js";
import { withPrograms } from "./setup.js";

const LINES = Array.from({ length: 40 }, (_, number) => `line ${number}`);
const JAVASCRIPT = page("docs/clients/azure-javascript.md");
const PYTHON = page("docs/clients/azure-python.md");

/** A client whose first message is acknowledged, and whose gateway is gone. */
async function withClientAlone(t, command) {
  const reader = await withPrograms(t);
  const gateway = await dev(reader);
  const client = reader.run(command);
  client.child.stdin.write("first\n");
  await client.printed(/^lobby first$/);
  // The message can arrive while its publish is still being retried. The client rejects the next line only after that.
  client.child.stdin.write(`${"x".repeat(2 ** 20)}\n`);
  await until("the rejection", () => said(client).length > 0);
  gateway.stop();
  await within("its end", gateway.ended);
  return { reader, client };
}

const CLIENTS = {
  JavaScript: () => JAVASCRIPT.block("sh", "node client.mjs", "token --hub"),
  Python: () => PYTHON.block("sh", "python client.py", "token --hub"),
};

/** A client's own status messages, without the Python SDK's other output on standard error. */
function said({ errors }) {
  return errors.filter((line) => /^(a new session|not sent)/.test(line));
}

for (const [language, command] of Object.entries(CLIENTS)) {
  test(`what is typed into the ${language} client comes back once, also while the gateway is killed`, async (t) => {
    const reader = await withPrograms(t);
    const gateway = await dev(reader);
    const client = reader.run(command());
    client.child.stdin.write("first\n");
    await client.printed(/^lobby first$/);
    client.child.stdin.write(LINES.map((line) => `${line}\n`).join(""));
    await client.printed(/^lobby line 3$/);
    await reader.runPrinted(gateway.kill).done();
    await client.printed(/^lobby line 39$/);
    for (const server of [
      JAVASCRIPT.block("sh", "node server.mjs"),
      PYTHON.block("sh", "python server.py", "Endpoint=http"),
    ]) {
      assert.match(
        (await reader.run(server).done()).join(),
        /^ws:\/\/127\.0\.0\.1:\d+\/client\/hubs\/chat\?access_token=/,
      );
    }
    await until(
      "both servers' messages",
      () => client.lines.length >= LINES.length + 3,
    );
    client.child.stdin.end();
    assert.equal(
      await within("the client's end", client.ended),
      0,
      client.errors.join("\n"),
    );
    const expected = [
      "first",
      ...LINES,
      "hello from the server",
      "hello from the server",
    ].map((text) => `lobby ${text}`);
    assert.deepEqual(client.lines, expected);
    assert.deepEqual(said(client), [], "all of it was one session");
  });

  test(`the ${language} client reports a new session and continues in it`, async (t) => {
    const { reader, client } = await withClientAlone(t, command());
    await rm(path.join(reader.folder, ".oncewire"), { recursive: true });
    await dev(reader);
    await until("the new session", () => said(client).length > 1);
    client.child.stdin.write("second\n");
    await client.printed(/^lobby second$/);
    assert.deepEqual(said(client).slice(1), [
      "a new session: what was published while there was none is missing",
    ]);
  });

  test(`the ${language} client rejects a line that would repeatedly end its session, and sends the longest valid one`, async (t) => {
    const reader = await withPrograms(t);
    await dev(reader);
    const client = reader.run(command());
    const longest = "x".repeat(2 ** 20 - 2 ** 12 - 2);
    client.child.stdin.write(`${longest}y\n${longest}\nafter\n`);
    await client.printed(/^lobby after$/);
    assert.deepEqual(said(client), [
      "not sent: 1044481 bytes of JSON, at most 1044480 can be",
    ]);
    assert.deepEqual(client.lines, [`lobby ${longest}`, "lobby after"]);
  });

  test(`the ${language} client exits at the end of its input, even while the gateway is down`, async (t) => {
    const { client } = await withClientAlone(t, command());
    client.child.stdin.end();
    assert.equal(
      await within("the client's end", client.ended),
      0,
      client.errors.join("\n"),
    );
  });
}

test("the Python client outlasts an outage in which the SDK gives up", async (t) => {
  let command = CLIENTS.Python();
  if (!IS_FULL_SIZE) {
    // This skips the 30 s in which the SDK tries to resume.
    const program = `from azure.messaging.webpubsubclient.aio import _client
_client._RECOVERY_TIMEOUT = 0
import client`;
    command = command.replace("client.py", `-c '${program}'`);
  }
  const { reader, client } = await withClientAlone(t, command);
  client.child.stdin.write("during\n");
  // By default, the SDK gives up 6 s after its last attempt to resume.
  await sleep(IS_FULL_SIZE ? 60_000 : 8_000);
  await dev(reader);
  await client.printed(/^lobby during$/);
});

if (IS_FULL_SIZE) {
  test("the Python client is replaced when the SDK stops trying without a word", async (t) => {
    const { reader, client } = await withClientAlone(t, CLIENTS.Python());
    // The SDK stops trying after a handshake without an answer.
    const mute = http.createServer().listen(reader.port, "127.0.0.1");
    const [, socket] = await within("an attempt", once(mute, "upgrade"));
    t.after(() => socket.destroy());
    socket.on("error", () => {});
    mute.close();
    client.child.stdin.write("during\n");
    await dev(reader);
    await client.printed(/^lobby during$/);
  });
}

test("calls of the JavaScript guide's publish() that overlap keep their order over dropped sockets", async (t) => {
  const reader = await Reader.start(t);
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  const program = JAVASCRIPT.block("js", "new WebPubSubClient");
  assert.ok(program.includes("await publish("));
  await reader.paste(
    "client.mjs",
    program.replace("await publish(", "publish("),
  );
  const proxy = await ProxyProcess.start(t).open(await Gateway.start(t));
  const client = reader.run(
    `node client.mjs "${await clientUrl(proxy.endpoint)}"`,
  );
  client.child.stdin.write("first\n");
  await client.printed(/^lobby first$/);
  const lines = Array.from({ length: 100 }, (_, number) => `line ${number}`);
  for (const [number, line] of lines.entries()) {
    if (number % 40 === 10) await proxy.faultAfter(UP, 1, "cut_rst");
    client.child.stdin.write(`${line}\n`);
    await sleep(5);
  }
  await until("all lines", () => client.lines.length > lines.length);
  assert.deepEqual(
    client.lines,
    ["first", ...lines].map((text) => `lobby ${text}`),
  );
});
