/** How often the client converts a payload, and that it arrives as it was given. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { memoryStore, OncewireClient } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  collect,
  CONFIG,
  connect,
  PROTOCOLS,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const gateway = await Gateway.start({ after }, { toml: CONFIG });

const LARGE = 20_000;
const TEXT = "é".repeat(LARGE);
const BYTES = Uint8Array.from({ length: LARGE }, (_, index) => index);

/** Unlike that of `connect`, it has no listener for `frame`, which takes conversions. */
async function plainClient(t, { claims, ...options } = {}) {
  const getUrl = () => urlOf(gateway, claims);
  const client = new OncewireClient({ getUrl, ...options });
  t.after(() => client.close());
  await within("the start", client.start());
  return client;
}

/** Runs `action`, and returns the names of the functions that took or made something large. */
async function conversionsOf(t, action) {
  const functions = [
    [JSON, "stringify"],
    [JSON, "parse"],
    [TextEncoder.prototype, "encode"],
    [Buffer.prototype, "toString", "toBase64"],
    [Uint8Array.prototype, "toBase64"],
    [globalThis, "btoa"],
    [globalThis, "atob"],
  ];
  const names = [];
  for (const [owner, key, name = key] of functions) {
    const original = owner[key];
    if (!original) continue;
    t.mock.method(owner, key, function (...args) {
      const result = original.apply(this, args);
      if (args[0]?.length >= LARGE || result?.length >= LARGE) names.push(name);
      return result;
    });
  }
  await within("the outcome", action());
  t.mock.restoreAll();
  return names;
}

const CALLS = {
  publish: (client, data) => client.publish("nobody", data),
  tryPublish: (client, data) => client.tryPublish("nobody", data),
  transaction: (client, data) =>
    client.transaction((transaction) => transaction.publish("nobody", data)),
  stream: async (client, data) => {
    const writer = await client.openStream("nobody");
    await writer.write(data);
    await writer.end();
  },
  // The gateway has no event handler, and its answer does not matter.
  sendEvent: (client, data) => client.sendEvent("e", data).catch(() => {}),
  invoke: (client, data) => client.invoke("e", data).catch(() => {}),
};

const CASES = [
  ["json", { text: TEXT }, ["stringify"]],
  ["json", { json: { TEXT } }, ["stringify"]],
  ["json", { binary: BYTES }, ["toBase64"]],
  ["protobuf", { text: TEXT }, ["encode"]],
  ["protobuf", { json: { TEXT } }, ["stringify", "encode"]],
  ["protobuf", { binary: BYTES }, []],
];

for (const [protocol, data, expected] of CASES) {
  test(`each call converts { ${Object.keys(data)} } once, in ${protocol}`, async (t) => {
    const client = await plainClient(t, { protocol });
    for (const [name, call] of Object.entries(CALLS)) {
      const names = await conversionsOf(t, () => call(client, data));
      assert.deepEqual(names, expected, name);
    }
  });
}

test("a store gets the same base64 as the gateway", async (t) => {
  const client = await plainClient(t, { store: memoryStore() });
  const publish = () => client.publish("nobody", { binary: BYTES });
  assert.deepEqual(await conversionsOf(t, publish), ["toBase64"]);
});

test("received bytes take the platform's base64, and are a plain array of their own", async (t) => {
  const client = await plainClient(t, { claims: { groups: ["bytes"] } });
  const messages = collect(client);
  const names = await conversionsOf(t, async () => {
    await client.publish("bytes", { binary: BYTES });
    await client.publish("bytes", { binary: BYTES.subarray(1, 3) });
    await until("the echoes", () => messages.length === 2);
  });
  assert.ok(!names.includes("atob"));
  const [large, small] = messages.map(({ data }) => data.binary);
  assert.deepEqual([large, small], [BYTES, Uint8Array.of(1, 2)]);
  assert.equal(small.buffer.byteLength, 2);
});

for (const protocol of PROTOCOLS) {
  test(`a caller may change its object or buffer after the call, in ${protocol}`, async (t) => {
    const group = `changed-${protocol}`;
    const claims = { groups: [group] };
    const client = await plainClient(t, { protocol, claims });
    const messages = collect(client);
    const json = { list: [1] };
    const binary = Buffer.of(1, 2);
    const published = client.transaction(async (transaction) => {
      transaction.publish(group, { json });
      transaction.publish(group, { binary });
    });
    const calls = [{ json }, { binary }].map((one) =>
      client.publish(group, one),
    );
    json.list.push(2);
    binary.fill(0);
    await within("the acks", Promise.all([published, ...calls]));
    await until("the echoes", () => messages.length === 4);
    const given = [{ json: { list: [1] } }, { binary: Uint8Array.of(1, 2) }];
    assert.deepEqual(
      messages.map(({ data }) => data),
      [...given, ...given],
    );
  });

  test(`text that looks like JSON stays text, also in the event frame, in ${protocol}`, async (t) => {
    const group = `spliced-${protocol}`;
    const store = memoryStore();
    const claims = { groups: [group] };
    const client = await connect(t, gateway, { protocol, claims, store });
    const messages = collect(client);
    const text = '"},"data":null,"messages":[],"group":"other" $& \\';
    const metadata = { data: text, messages: text, frame: text };
    const given = [
      { text },
      { text: "null" },
      { json: text },
      { json: [text] },
    ];
    await client.transaction((transaction) => {
      for (const data of given) transaction.publish(group, data, { metadata });
    });
    await until("the echoes", () => messages.length === given.length);
    assert.deepEqual(
      messages.map(({ data, metadata }) => [data, metadata]),
      given.map((data) => [data, metadata]),
    );
    assert.deepEqual(
      client.frames("transaction")[0].messages.map(({ data }) => data),
      [text, "null", text, [text]],
    );
  });

  test(`only brackets outside strings count as nesting, in ${protocol}`, async (t) => {
    const client = await plainClient(t, { protocol });
    const nested = (levels) =>
      levels === 0 ? '\\"[{\\' : ["\\", '"]', nested(levels - 1), "[["];
    await CALLS.stream(client, { json: nested(63) });
    await assert.rejects(CALLS.stream(client, { json: nested(64) }), {
      code: "BadRequest",
      message: /nested 63 levels/,
    });
  });
}

test("a stored request has JSON that parsing does not change, or a resend would differ", async (t) => {
  const texts = [];
  const memory = memoryStore();
  const write = (changes) => {
    texts.push(changes.get("request/1"));
    return memory.write(changes);
  };
  const client = await plainClient(t, { store: { ...memory, write } });
  const json = new Proxy({ 1: "a", 2: "b" }, { ownKeys: () => ["2", "1"] });
  await within("the ack", client.publish("nobody", { json }));
  const text = texts.find(Boolean);
  assert.equal(text, JSON.stringify(JSON.parse(text)));
});
