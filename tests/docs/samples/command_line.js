/**
 * The samples of the guide to the command line, and what `dev` prints to try first.
 */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { dev, Reader } from "../../tools/js/reader.js";
import { until, within } from "../../tools/js/waiting.js";

const DEPLOY = page("docs/operations/deploy.md");

test("the commands that dev prints survive a gateway kill without loss or duplicates", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const listener = reader.runPrinted(await gateway.printed(/ listen lobby/));
  await until("the join", () =>
    listener.errors.includes("listening to lobby in the hub chat"),
  );
  reader.runPrinted(await gateway.printed(/ send lobby/));
  await listener.printed(/^2$/);
  await reader.runPrinted(gateway.kill).done();
  await gateway.printed(/^gateway restarted/);
  await listener.printed(new RegExp(`^${listener.lines.length + 3}$`));
  assert.deepEqual(
    listener.lines,
    listener.lines.map((_, index) => String(index + 1)),
  );
});

test("the guide to the command line", async (t) => {
  const reader = await Reader.start(t);
  const guide = page("docs/guides/command-line.md");
  await dev(reader);
  const listener = reader.run(guide.block("sh", "oncewire listen"));
  await until("the join", () =>
    listener.errors.includes("listening to lobby in the hub chat"),
  );
  await reader.run(guide.block("sh", "--type json")).done();
  await reader.run(guide.block("sh", "ONCEWIRE_CONNECT")).done();
  await listener.printed(/^hello again$/);
  assert.deepEqual(listener.lines, [
    "hello",
    '{"temperature":21}',
    "1",
    "2",
    "3",
    "hello again",
  ]);
  await reader.run(guide.block("sh", "oncewire revoke")).done();
  await reader
    .run(guide.block("sh", "oncewire man"), { env: { HOME: reader.home } })
    .done();
});

test("the key given to serve stays the same across restarts", async (t) => {
  const reader = await Reader.start(t);
  const random =
    'console.log(require("node:crypto").randomBytes(48).toString("base64"))';
  await reader.substitute(
    "openssl",
    `exec "${process.execPath}" -e '${random}'`,
  );
  const keys = new Set();
  for (const start of [1, 2]) {
    const serving = reader.run(
      DEPLOY.block("sh", "oncewire serve", "oncewire.key"),
    );
    assert.match(
      await serving.printed(/^(connection string|ready): /),
      /https:\/\/chat\.example\.com/,
      `start ${start}`,
    );
    keys.add(await readFile(path.join(reader.folder, "oncewire.key"), "utf8"));
    serving.stop();
    await within("its end", serving.ended);
  }
  assert.equal(keys.size, 1);
  const [url] = await reader
    .run(DEPLOY.block("sh", "oncewire token --endpoint"))
    .done();
  assert.match(
    url,
    /^wss:\/\/chat\.example\.com\/client\/hubs\/chat\?access_token=/,
  );
});
