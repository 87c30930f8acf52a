/**
 * The samples of the guides to the TypeScript and Rust clients.
 */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { WebPubSubServiceClient } from "@azure/web-pubsub";

import { JsonClient } from "../../tools/js/json_client.js";
import { publishMalformed } from "../../tools/js/malformed.js";
import { page } from "../../tools/js/pages.js";
import { dev, Reader } from "../../tools/js/reader.js";
import { until } from "../../tools/js/waiting.js";
import { withOurClients } from "./setup.js";

test("the samples for the TypeScript client do what the guide says", async (t) => {
  const [reader, guide] = [
    await Reader.start(t),
    page("docs/clients/oncewire-typescript.md"),
  ];
  await reader.run(guide.block("sh", "npm install")).done();
  const samples = {
    hello: "lobby",
    worker: "client.work(",
    tour: "room.streams()",
  };
  for (const [name, word] of Object.entries(samples))
    await reader.paste(`${name}.mjs`, guide.block("js", word));
  for (const name of ["producer", "consumer"])
    await reader.paste(`${name}.mjs`, guide.block("js", `${name}-session`));
  await dev(
    reader,
    guide.block("sh", "oncewire dev").replace("oncewire dev", "").trimEnd(),
  );
  const run = (commands) =>
    reader.run(guide.block("sh", "export CLIENT_URL") + commands);
  const start = (name) => run(`exec node ${name}.mjs`);
  assert.deepEqual(await start("hello").done(), ["ada: hello"]);
  const inProtobuf = guide
    .block("js", samples.hello)
    .replace(/(?=getUrl:)/, 'protocol: "protobuf", ');
  assert.match(inProtobuf, /protobuf/);
  await reader.paste("hello.mjs", inProtobuf);
  assert.deepEqual(await start("hello").done(), ["ada: hello"]);

  await reader.paste("status.mjs", guide.block("js", 'on("status"'));
  const states = await start("status").done();
  assert.deepEqual(states, ["connecting", "connected", "closed"]);

  const consumer = start("consumer");
  await consumer.printed(/^waiting for orders$/);
  const producer = start("producer");
  await consumer.printed(/^1 orders/);
  for (const { child } of [producer, consumer]) child.kill("SIGKILL");
  await Promise.all([producer.ended, consumer.ended]);
  const restarted = start("consumer");
  await start("producer").done();
  await restarted.printed(/^waiting for orders$/);
  const totals = async () =>
    JSON.parse(await readFile(path.join(reader.folder, "totals.json"), "utf8"));
  await until(
    "all orders",
    async () => (await totals()).orders >= 1_000,
    600_000,
  );
  assert.equal((await totals()).sum, 500_500);

  const tour = start("tour");
  for (const line of [/^here: Ada$/, /^complete/]) await tour.printed(line);
  assert.deepEqual(
    tour.lines.filter((line) => !line.startsWith("here")),
    ["open: one ", "open: one two", "complete: one two"],
  );

  await run(guide.block("sh", "subscription create")).done();
  await start("worker").printed(/^attempt 1: water the plants$/);
});

test("the guide's consumer skips malformed orders", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/clients/oncewire-typescript.md");
  await reader.paste("consumer.mjs", guide.block("js", "consumer-session"));
  const consumer = reader.run("exec node consumer.mjs", { env });
  await consumer.printed(/^waiting for orders$/);
  await publishMalformed(t, env.CLIENT_URL, "orders", { order: 1 });
  const publisher = await JsonClient.connect(t, env.CLIENT_URL);
  const order = { dataType: "json", data: { order: 7 } };
  publisher.send({ type: "sendToGroup", group: "orders", ...order });
  assert.equal(await consumer.printed(/ orders, /), "1 orders, sum 7");
});

for (const [outcome, kept] of [
  ["gets every order", 2_000],
  ["is told of a gap", 10],
]) {
  test(`after a lost session, the guide's consumer ${outcome} if history keeps ${kept}`, async (t) => {
    const { reader, env } = await withOurClients(
      t,
      `[[hubs."chat".history]]\ngroups = "orders"\nmessages_max = ${kept}`,
    );
    const guide = page("docs/clients/oncewire-typescript.md");
    for (const name of ["producer", "consumer"])
      await reader.paste(`${name}.mjs`, guide.block("js", `${name}-session`));
    const start = (name) => reader.run(`exec node ${name}.mjs`, { env });
    const service = new WebPubSubServiceClient(env.ONCEWIRE_CONNECT, "chat", {
      allowInsecureConnection: true,
    });

    const consumer = start("consumer");
    await consumer.printed(/^waiting for orders$/);
    const producer = start("producer");
    await consumer.printed(/^1 orders/);
    for (const { child } of [producer, consumer]) child.kill("SIGKILL");
    await Promise.all([producer.ended, consumer.ended]);
    await service.closeAllConnections();

    await start("producer").done();
    const restarted = start("consumer");
    const gap = "some orders may be missing";
    const last = await restarted.printed(new RegExp(`^(1000 orders|${gap})`));
    assert.equal(last, kept < 1_000 ? gap : "1000 orders, sum 500500");
  });
}

test("the commands of the Rust guide give a client URL and a subscription with a task", async (t) => {
  const guide = page("docs/clients/oncewire-rust.md");
  const reader = await Reader.start(t);
  await dev(reader);
  const url = reader.run(
    `${guide.block("sh", "CLIENT_URL")}echo "$CLIENT_URL"`,
  );
  await url.printed(/^ws:.*access_token=/);
  await reader.run(guide.block("sh", "subscription create")).done();
  // tests/clients/rust/guide.rs runs the programs.
  for (const { language, text } of guide.blocks)
    if (language === "rust") guide.block("rust", text);
});
