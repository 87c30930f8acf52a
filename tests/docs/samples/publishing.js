/**
 * The samples of the guides to exactly-once publishing, history, streams and the outbox table, and one of the tutorial
 * on testing.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdir, readFile, symlink } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";

import { Client } from "../../tools/js/client.js";
import { page } from "../../tools/js/pages.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { DOWN, ProxyProcess } from "../../tools/js/proxy.js";
import { KEY_OF_DEV, Reader } from "../../tools/js/reader.js";
import { until, within } from "../../tools/js/waiting.js";
import { withOurClients } from "./setup.js";

const EXACTLY_ONCE = page("docs/guides/exactly-once.md");

test("with dev --retry-guard, a lost ack of the default client is published once", async (t) => {
  const reader = await Reader.start(t);
  await reader
    .run(EXACTLY_ONCE.block("sh", "--retry-guard"))
    .printed(/^client URL: /);
  const proxy = await ProxyProcess.start(t).open({
    address: `127.0.0.1:${reader.port}`,
  });
  const client = await Client.connect(t, proxy, { token: { key: KEY_OF_DEV } });
  await proxy.faultAfter(DOWN, 1, "cut_rst");
  assert.deepEqual(await client.send("lobby", "hello"), {
    ackId: 2,
    isDuplicated: true,
  });
});

test("the samples for exactly-once publishing do what the page says", async (t) => {
  const handler = http.createServer((_, response) => {
    response
      .writeHead(200, {
        "webhook-allowed-origin": "*",
        "content-type": "text/plain",
      })
      .end("receipt 1");
  });
  await once(handler.listen(0, "127.0.0.1"), "listening");
  t.after(() => handler.close());
  const toml = `[[hubs."chat".event_handlers]]
    url_template = "http://127.0.0.1:${handler.address().port}/"
    user_event_pattern = "checkout"`;
  const { reader, env } = await withOurClients(t, toml);
  const files = {
    "orders.py": "hub.publish",
    "invoice.py": "transaction",
    "fence.py": ":fence",
  };
  for (const [name, word] of Object.entries(files))
    await reader.paste(name, EXACTLY_ONCE.block("python", word));
  await reader.paste("checkout.mjs", EXACTLY_ONCE.block("js"));
  const run = (commands) => reader.run(commands, { env }).done();
  const token = { key: KEY_OF_DEV, groups: ["invoices", "mail"] };
  const member = await Client.connect(
    t,
    { endpoint: `http://127.0.0.1:${reader.port}` },
    { token },
  );

  for (const outcome of ["published", "duplicate"])
    assert.deepEqual(await run("python orders.py"), Array(3).fill(outcome));
  assert.deepEqual(await run("node checkout.mjs"), ["receipt 1"]);
  await run("python invoice.py; python invoice.py");
  const fenced = reader.run(EXACTLY_ONCE.block("sh", "fence.py"), { env });
  assert.equal(await within("the refusal", fenced.ended), 1);
  assert.match(fenced.errors.join("\n"), /Stale/);
  await run("oncewire send invoices last");
  assert.deepEqual(await member.received("invoices", 3), [
    "invoice for order 1",
    "total: 12",
    "last",
  ]);
  assert.deepEqual(await member.received("mail", 1), ["thanks for order 1"]);
});

test("the tutorial's test with our own client passes", async (t) => {
  const reader = await Reader.start(t);
  const modules = path.join(reader.folder, "node_modules");
  await mkdir(modules);
  await symlink(repositoryFile("packages/npm"), `${modules}/oncewire`);
  await symlink(
    repositoryFile("clients/typescript"),
    `${modules}/oncewire-client`,
  );
  await reader.paste(
    "lobby.test.mjs",
    page("docs/tutorials/testing.md").block("js", "OncewireClient"),
  );
  const env = {
    ONCEWIRE_BINARY: binary("oncewire"),
    // Otherwise the inner run would report to this one, and print nothing.
    NODE_TEST_CONTEXT: undefined,
  };
  const lines = await reader.run("node --test lobby.test.mjs", { env }).done();
  assert.match(lines.join("\n"), /pass 1$/m);
});

test("the samples for history do what the page says", async (t) => {
  const [{ reader, env }, guide] = [
    await withOurClients(t),
    page("docs/guides/history.md"),
  ];
  await reader.paste("ours.mjs", guide.block("js", "OncewireClient"));
  await reader.paste("official.mjs", guide.block("js", "WebPubSubClient"));
  await reader.paste("scroll.py", guide.block("python"));
  const [url] = await reader
    .run(`${guide.block("sh")}echo "$CLIENT_URL"`)
    .done();
  const pairs = await reader.run("python scroll.py", { env }).done();
  assert.deepEqual(
    pairs.filter((line) => line !== "[]"),
    ["['4', '5']", "['2', '3']", "['1']"],
  );

  const late = ["ours", "official"].map((name) =>
    reader.run(`node ${name}.mjs`, { env: { CLIENT_URL: url } }),
  );
  for (const client of late) await client.printed(/^5$/);
  await reader.run("oncewire send lobby live").done();
  for (const client of late) {
    await client.printed(/^live$/);
    assert.deepEqual(client.lines, ["3", "4", "5", "live"]);
  }
});

test("the sample pages get one whole answer from a job whose worker is killed, and see a stop", async (t) => {
  const [{ reader }, guide] = [
    await withOurClients(t),
    page("docs/guides/streams.md"),
  ];
  const files = {
    "model.py": "def words",
    "stop.py": "cancel_stream",
    "worker.py": "job.stream",
  };
  for (const [name, word] of Object.entries(files))
    await reader.paste(name, guide.block("python", word));
  await reader.paste("page.mjs", guide.block("js", "OncewireClient"));
  await reader.paste("official.mjs", guide.block("js", "onGroupStream"));
  const run = (commands) => reader.run(guide.block("sh") + commands);
  const answer = Array.from(
    { length: 500 },
    (_, index) => `word${index + 1} `,
  ).join("");

  // These two writers stop after one part, so that their streams stay open however slow the machine is.
  await reader.paste(
    "stuck.py",
    `import sys, threading, model, runpy
def words():
    yield "half "
    threading.Event().wait()
model.words = words
if sys.argv[1] == "worker":
    runpy.run_path("worker.py")
model.Hub("chat").stream("answers", words(), stream_id="second")
`,
  );
  await run("python model.py first").done();
  const [ours, official] = [run("node page.mjs"), run("node official.mjs")];
  await ours.printed(
    new RegExp(`^first: ${answer.length} characters, complete$`),
  );
  await official.printed(/\(complete\)$/);

  run("python stuck.py writer");
  await ours.printed(/^second: 5 characters, open$/);
  assert.deepEqual(await run("python stop.py").done(), ["True"]);
  await ours.printed(/^second: 5 characters, Cancelled$/);

  await run(
    "oncewire subscription create answers --group questions; oncewire send questions third",
  ).done();
  const killed = run("exec python stuck.py worker");
  await ours.printed(/^third: 5 characters, open$/);
  killed.child.kill("SIGKILL");
  run("python worker.py");
  await ours.printed(
    new RegExp(`^third: ${answer.length} characters, complete$`),
  );
  await until("four ends", () => official.lines.length === 4);
  assert.deepEqual(official.lines, [
    `${answer}(complete)`,
    "half (Cancelled)",
    "half (Stale)",
    `${answer}(complete)`,
  ]);
});

test("the guide to the outbox shows the command and the code of its example", async () => {
  const guide = page("docs/guides/postgres-outbox.md");
  // The step `outbox` of tests/run runs both.
  assert.equal(guide.block("sh"), "examples/postgres-outbox/run\n");
  const demo = await readFile(
    repositoryFile("examples/postgres-outbox/demo.py"),
    "utf8",
  );
  assert.ok(demo.replace(/^ {4}/gm, "").includes(guide.block("python")));
});
