/**
 * The FAQ's worker, which checks each message before a room gets it.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { OncewireClient } from "../../clients/typescript/dist/node.js";
import { Hub } from "../../clients/typescript/dist/server.js";
import { installClient } from "../../clients/typescript/test/support/install.js";
import { Gateway } from "../tools/js/gateway.js";
import { publishMalformed } from "../tools/js/malformed.js";
import { page } from "../tools/js/pages.js";
import { Reader } from "../tools/js/reader.js";
import { until } from "../tools/js/waiting.js";

const FAQ = page("docs/basics/faq.md");
const PUBLISH = FAQ.block("js", "client.publish");
const WORKER = FAQ.block("js", "client.work");
const ROLES = FAQ.prose.match(/webpubsub\.\w+\.(room|draft)\.7/g);
const AsyncFunction = (async () => {}).constructor;

/** Starts a gateway, the worker, and Ada's browser. `seen` has the JSON of each message in her room. */
async function setUp(t) {
  const reader = await Reader.start(t);
  const gateway = await Gateway.start(t, { disk: true });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  await installClient(reader.folder);
  await reader.paste("worker.mjs", WORKER);
  const env = { ONCEWIRE_CONNECT: gateway.connectionString };
  const startWorker = () => reader.runPrinted("exec node worker.mjs", { env });
  const worker = startWorker();
  await until("the queue", async () => (await hub.listSubscriptions()).length);

  const getUrl = () => hub.clientUrl({ user: "ada", roles: ROLES });
  const client = new OncewireClient({ getUrl });
  t.after(() => client.close({ graceSeconds: 0 }));
  await client.start();
  await client.join("room.7");
  const seen = [];
  void (async () => {
    for await (const { data } of client.messages()) seen.push(data.json);
  })();
  const say = (text) => client.publish("draft.7", { json: { text } });
  const sees = (text) => until(text, () => seen.at(-1)?.text === text);
  return { gateway, hub, worker, startWorker, getUrl, client, seen, say, sees };
}

test("the page has no other sample", () => {
  assert.deepEqual(FAQ.leftOut(), []);
});

test("the room gets only checked messages, and the browser can't go round the worker", async (t) => {
  const { hub, getUrl, client, seen, say, sees } = await setUp(t);
  await new AsyncFunction("client", PUBLISH)(client);
  await say("x".repeat(501));
  await say("bye");
  await sees("bye");
  assert.deepEqual(seen, [
    { from: "ada", text: "hello" },
    { from: "ada", text: "bye" },
  ]);
  const forbidden = { code: "Forbidden" };
  await assert.rejects(client.publish("room.7", { json: 1 }), forbidden);
  await assert.rejects(client.join("draft.7"), forbidden);

  await publishMalformed(t, await getUrl(), "draft.7", { text: "a" });
  await say("end");
  await sees("end");
  for (const { text } of seen) {
    assert.equal(typeof text, "string");
    assert.ok(text.length <= 500);
  }
  assert.equal((await hub.getSubscription("check")).dead, 0);
});

test("messages arrive once and in order, although the worker and the gateway are killed", async (t) => {
  const { gateway, hub, worker, startWorker, seen, say, sees } = await setUp(t);
  // The killed worker's job holds up its group until the lease has ended.
  assert.ok((await hub.getSubscription("check")).ackWaitSeconds <= 2);
  const texts = Array.from({ length: 60 }, (_, index) => `line ${index}`);
  const calls = texts.slice(0, 30).map(say);
  await until("some messages", () => seen.length >= 5);
  worker.child.kill("SIGKILL");
  await gateway.kill();
  calls.push(...texts.slice(30).map(say));
  await gateway.launch();
  startWorker();
  await Promise.all(calls);
  await sees(texts.at(-1));
  assert.deepEqual(
    seen.map(({ text }) => text),
    texts,
  );
});
