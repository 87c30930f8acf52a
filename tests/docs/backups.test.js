/**
 * The commands of the page on backups, including the move to a cluster.
 */
import assert from "node:assert/strict";
import { mkdir } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { singleNats } from "../operations/support/container.js";
import { ACCESS_KEY } from "../tools/js/gateway.js";
import { page } from "../tools/js/pages.js";
import { Reader } from "../tools/js/reader.js";
import { callRest, fetchRest } from "../tools/js/service.js";
import { within } from "../tools/js/waiting.js";

const BACKUPS = page("docs/operations/backups.md");
const SERVE = "oncewire serve --config oncewire.toml";

/** Returns the lines of configuration for a NATS server that it starts. */
async function startNats(t) {
  const { nats, toml } = await singleNats(t);
  await nats.start().daemon.says(/Server is ready/);
  return toml;
}

/** Sets up a reader who has `oncewire.toml`, which begins with `store`. */
async function operator(t, store = "") {
  const reader = await Reader.start(t);
  const toml = `listen = "127.0.0.1:${reader.port}"\naccess_key = "${ACCESS_KEY}"\ndrain_seconds = 0\n`;
  await reader.paste("oncewire.toml", store + toml);
  const gateway = { endpoint: `http://127.0.0.1:${reader.port}` };

  /** Runs commands that end with a gateway, queues `job` there, stops the gateway, and returns all jobs. */
  async function queue(commands, job, meanwhile) {
    const serving = reader.run(commands);
    await serving.printed(/^ready: /);
    if (job === "first") {
      const json = { groups: ["orders"] };
      await fetchRest(gateway, "PUT", "chat/subscriptions/mailer", { json });
    }
    await meanwhile?.();
    await fetchRest(gateway, "POST", "chat/groups/orders/:send", { json: job });
    const waiting = "chat/subscriptions/mailer/messages?state=waiting";
    const { value } = await callRest(gateway, "GET", waiting);
    serving.stop();
    await within("the gateway's end", serving.ended);
    return value.map(({ data }) => data);
  }
  return { reader, toml, queue };
}

for (const store of ["disk", "NATS"]) {
  test(`a running gateway on ${store} is backed up, restored and given a new epoch`, async (t) => {
    const nats = store === "NATS" ? await startNats(t) : "";
    const { reader, queue } = await operator(t, nats);
    const follow = (...words) =>
      reader.run(BACKUPS.block("sh", "--config", ...words)).done();
    await mkdir(path.join(reader.home, "backups"));

    await queue(SERVE, "first");
    await queue(SERVE, "after the backup", async () => {
      const told = await follow("log backup", "/backups/monday");
      assert.match(told.at(-1), /backed up to .*backups\/monday/);
    });
    await reader.run(BACKUPS.block("sh", "log verify")).done();
    await follow("log restore", "--replace");
    await follow("log restore", "--cancel");
    assert.deepEqual(await queue(SERVE, "second"), ["first", "second"]);
    await follow("log repair");
    assert.deepEqual(await queue(SERVE, "third"), ["first", "second", "third"]);
  });
}

test("a gateway's jobs move to a cluster and back", async (t) => {
  const { reader, toml, queue } = await operator(t);
  await reader.paste("cluster.toml", (await startNats(t)) + toml);
  await queue(SERVE, "first");
  await reader.run(BACKUPS.block("sh", "data-before-cluster")).done();
  const cluster = BACKUPS.block("sh", "serve --config cluster.toml");
  assert.deepEqual(await queue(cluster, "second"), ["first", "second"]);
  const back = BACKUPS.block("sh", "log backup --config cluster.toml");
  assert.deepEqual(await queue(back, "third"), ["first", "second", "third"]);
});

test("every code block of the page is tested", () => {
  assert.deepEqual(BACKUPS.leftOut(), []);
});
