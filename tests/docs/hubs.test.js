/**
 * The guide "A hub for each customer".
 */
import assert from "node:assert/strict";
import { mkdir } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { ACCESS_KEY } from "../tools/js/gateway.js";
import { page } from "../tools/js/pages.js";
import { freePort } from "../tools/js/ports.js";
import { Reader } from "../tools/js/reader.js";
import { recordingHandler } from "../tools/js/recording_handler.js";
import { callRest } from "../tools/js/service.js";
import { within } from "../tools/js/waiting.js";

const GUIDE = page("docs/guides/hub-per-customer.md");

test("a customer is added, measured, emptied and restored, and another keeps its messages", async (t) => {
  const reader = await Reader.start(t);
  const handler = await recordingHandler(t);
  const admin = `127.0.0.1:${await freePort()}`;
  const localize = (text) =>
    text
      .replace("127.0.0.1:7081", admin)
      .replace("https://app.example.com", handler.origin);
  const endpoint = `http://127.0.0.1:${reader.port}`;
  const env = {
    HOOK_TOKEN: "token",
    ONCEWIRE_CONNECT: `Endpoint=${endpoint};AccessKey=${ACCESS_KEY};`,
  };
  const run = (text) => reader.run(text, { env });
  const follow = (words) => run(localize(GUIDE.block("sh", words))).done();
  const texts = async (hub) => {
    const history = `${hub}/groups/room.1/messages`;
    const { value } = await callRest({ endpoint }, "GET", history);
    return value.map(({ data }) => data);
  };
  const serve = async () => {
    const serving = run("oncewire serve --config oncewire.toml");
    await serving.printed(/^ready: /);
    return serving;
  };
  const own = `listen = "127.0.0.1:${reader.port}"\naccess_key = "${ACCESS_KEY}"\ndata_dir = "data"\ndrain_seconds = 0\n`;
  await reader.paste("oncewire.toml", own + localize(GUIDE.block("toml")));
  await mkdir(path.join(reader.home, "backups"));
  const checked = await run("oncewire config check oncewire.toml").done();
  assert.match(checked[0], /^read the configuration file .*oncewire\.toml$/);
  assert.deepEqual(checked.slice(1), ["the configuration is valid"]);

  const serving = await serve();
  await follow("oncewire token");
  assert.ok(handler.events.includes("/hooks/acme/connect"));
  const measured = (await follow("/metrics")).join("\n");
  assert.match(measured, /^oncewire_sessions\{hub="acme"\}/m);
  assert.match(measured, /data\/hubs\/acme$/);

  await run("oncewire send --hub other room.1 before").done();
  await follow("log backup");
  await run("oncewire send --hub other room.1 after").done();
  await follow("oncewire empty");
  assert.deepEqual(await texts("acme"), []);

  serving.stop();
  await within("the gateway's end", serving.ended);
  await follow("log restore");
  await serve();
  assert.deepEqual(await texts("acme"), ["hello"]);
  assert.deepEqual(await texts("other"), ["before", "after"]);
});

test("every code block of the guide is tested", () => {
  assert.deepEqual(GUIDE.leftOut(), []);
});
