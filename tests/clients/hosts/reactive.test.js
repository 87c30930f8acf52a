/** What the package hands out still works after it has been through the reactive state of Vue or Svelte. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { compileModule } from "svelte/compiler";
import { reactive, ref } from "vue";

import * as core from "../../../clients/typescript/dist/node.js";
import * as ai from "../../../clients/typescript/dist/react/ai.js";
import * as react from "../../../clients/typescript/dist/react/react.js";
import * as server from "../../../clients/typescript/dist/server.js";
import {
  clientOf,
  CONFIG,
  connect,
  next,
  subscriptionsOf,
  temporaryDirectory,
  until,
} from "../../../clients/typescript/test/support/scene.js";
import { Gateway } from "../../tools/js/gateway.js";

async function compileSvelte(source) {
  const runtime = "svelte/internal/client";
  const { js } = compileModule(source, { generate: "client" });
  const code = js.code.replace(runtime, import.meta.resolve(runtime));
  return import(`data:text/javascript,${encodeURIComponent(code)}`);
}

const svelte = await compileSvelte(`export function keep(value) {
  const state = $state({ value });
  return state.value;
}`);

/** Each puts a value into reactive state, and reads it back. */
const STATES = {
  "Vue's ref": (value) => ref(value).value,
  "Vue's reactive": (value) => reactive({ list: [value] }).list[0],
  "Svelte's $state": svelte.keep,
};

const CASES = {
  async "a client"(t, gateway, keep) {
    const client = keep(clientOf(t, gateway));
    await client.start();
    await client.publish("plain", keep({ json: { list: [1] } }));
    assert.equal(client.status, "connected");
  },

  async "a handle and its iterator"(t, gateway, keep) {
    const client = await connect(t, gateway);
    const handle = keep(client.group("plain"));
    await handle.ready;
    await client.publish("plain", { text: "one" });
    const iterator = keep(handle[Symbol.asyncIterator]());
    assert.equal(keep(await next(iterator)).data.text, "one");
    assert.equal(handle.gaps, 0);
    handle.close();
    assert.equal(await next(iterator), undefined);
  },

  async "a presence"(t, gateway, keep) {
    const client = await connect(t, gateway);
    const group = `room.${client.connectionId}`;
    const presence = keep(await client.watch(group, () => {}));
    assert.equal(presence.members.length, 0);
    await client.join(group);
    await until("the member", () => presence.members.length === 1);
    await presence.close();
  },

  async "a stream's writer and reader"(t, gateway, keep) {
    const client = await connect(t, gateway);
    const messages = client.group("plain")[Symbol.asyncIterator]();
    const writer = keep(await client.openStream("plain"));
    assert.equal(writer.nextPart, 1);
    await writer.write({ text: "one" });
    assert.equal(writer.nextPart, 2);
    await writer.end();
    const reader = keep(new core.StreamReader());
    assert.equal(reader.read(keep(await next(messages))).text, "one");
  },

  async "a message"(t, gateway, keep) {
    const client = await connect(t, gateway, { acknowledge: "processed" });
    await client.join("plain");
    const messages = keep(client.messages());
    for (const text of ["one", "two"]) await client.publish("plain", { text });
    await keep(await next(messages)).processed();
    const message = await next(messages);
    assert.equal(keep(message).watermark, message.watermark);
    await client.transaction((transaction) => {
      keep(transaction).publish("results", { text: "done" });
      keep(transaction).processed(keep(message));
    });
  },

  async "a subscription and its jobs"(t, gateway, keep) {
    const queue = await subscriptionsOf(gateway).create();
    const client = await connect(t, gateway);
    const jobs = keep(client.subscribe(queue))[Symbol.asyncIterator]();
    const nextJob = async () => {
      await client.publish(queue, { text: "work" });
      return keep(await next(jobs));
    };
    const first = await nextJob();
    assert.equal(first.signal.aborted, false);
    await first.complete();
    const second = await nextJob();
    await client.transaction((transaction) => transaction.complete(second));
    assert.ok(await client.stream("plain", ["a"], { job: await nextJob() }));
  },

  async "a file store"(t, gateway, keep) {
    const store = keep(core.fileStore(await temporaryDirectory(t)));
    await (await connect(t, gateway, { store })).close();
  },

  async "a store that a client takes over"(t, gateway, keep) {
    const store = core.memoryStore();
    const first = await connect(t, gateway, { store });
    void first.suspend();
    const second = clientOf(t, gateway, { store: keep(store) });
    assert.ok((await second.start()).resumed);
    const tabStore = core.sessionStore("name");
    assert.equal(keep(tabStore), tabStore);
  },

  async "a Hub"(t, gateway, keep) {
    const hub = keep(new server.Hub("chat", gateway.connectionString));
    assert.match(await hub.clientUrl({ user: "ada" }), /^ws:/);
  },

  async "a chat transport"(t, gateway, keep) {
    const client = keep(await connect(t, gateway));
    const transport = keep(new ai.OncewireChatTransport({ client }));
    const answer = await transport.reconnectToStream({ chatId: "kept.chat" });
    assert.equal(answer, null);
  },
};

test("in reactive state", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  for (const [state, keep] of Object.entries(STATES)) {
    const plain = {};
    assert.notEqual(keep(plain), plain, `${state} makes proxies`);
    for (const [what, run] of Object.entries(CASES)) {
      await t.test(`${what} works in ${state}`, (t) => run(t, gateway, keep));
    }
  }
});

test("each exported class has a tag, so that Vue makes no proxy that lacks its private members", () => {
  const exported = { ...core, ...server, ...react, ...ai };
  for (const [name, value] of Object.entries(exported)) {
    const source = String(value);
    if (!/^class\b/.test(source) || value.prototype instanceof Error) continue;
    assert.ok(source.includes("[Symbol.toStringTag]"), name);
  }
});
