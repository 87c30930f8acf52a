/** `oncewire-client/server`: `publishMany`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { PublishManyError } from "oncewire-client/server";

import { dataIn, setUp } from "./support/hub.js";
import { collect, connect, numbers, until } from "./support/scene.js";

const ROOM = "room.1";

const messageOf = (json) => ({ group: ROOM, data: { json } });
const messagesOf = (count) => numbers(count).map(messageOf);

/** Returns the two numbers of the error, and the code or the name of its cause. */
async function failureOf(publishing) {
  const error = await publishing.then(assert.fail, (error) => error);
  assert.ok(error instanceof PublishManyError, error);
  const { published, unknown, cause, message } = error;
  assert.match(message, new RegExp(`^published ${published} .* ${unknown} `));
  return [published, unknown, cause.code ?? cause.name];
}

test("messages arrive once and in order although responses are lost, and history separates them", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  proxy.loseEveryOther(":transaction");
  assert.equal(await behindProxy().publishMany([]), 0);
  assert.equal(await behindProxy().publishMany(messagesOf(250)), 250);
  assert.deepEqual([proxy.requests.length, proxy.lost], [6, 3]);
  assert.deepEqual(await dataIn(hub, ROOM), numbers(250));
  assert.equal((await hub.history(ROOM, { last: 3 })).value.length, 3);
});

test("an iterable is read one batch at a time, may reuse its objects, and close waits for it", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  async function* messages() {
    const message = messageOf([0]);
    for (const number of numbers(201)) {
      assert.equal(proxy.requests.length, Math.floor((number - 1) / 100));
      message.data.json[0] = number;
      yield message;
    }
    message.data.json[0] = 0;
  }
  const publisher = behindProxy();
  const publishing = publisher.publishMany(messages());
  await publisher.close();
  assert.deepEqual((await dataIn(hub, ROOM)).flat(), numbers(201));
  assert.equal(await publishing, 201);
});

test("each kind of data reaches each kind of receiver: in a transaction, in a batch and alone", async (t) => {
  const { gateway, hub } = await setUp(t);
  const client = await connect(t, gateway, {
    getUrl: () => hub.clientUrl({ user: "a/ü", groups: [ROOM] }),
    protocol: "protobuf",
  });
  const received = collect(client);
  const messages = [
    { group: ROOM, data: { text: 'é"\n' }, metadata: { Note: "a, b" } },
    { group: ROOM, data: { protobuf: Uint8Array.of(10, 1, 97) } },
    { user: "a/ü", data: { json: { a: ["é"] } }, ttlSeconds: 300 },
    { connection: client.connectionId, data: { binary: Uint8Array.of(255) } },
    { all: true, data: { text: "" } },
    { user: "nobody", data: { text: "for nobody" } },
  ];
  await hub.transaction(messages);
  await hub.publishMany(messages);
  for (const message of messages) await hub.publishMany([message]);
  await hub.sendToAll({ text: "end" });
  await until("the end", () => received.at(-1)?.data.text === "end");
  const view = ({ group, data, metadata = {} }) => ({ group, data, metadata });
  const expected = messages.slice(0, -1).map(view);
  assert.deepEqual(received.slice(0, -1).map(view), [
    ...expected,
    ...expected,
    ...expected,
  ]);
});

test("a message without exactly one receiver reaches nobody", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  for (const target of [
    { user: undefined },
    { user: null },
    { user: "" },
    { all: false },
    { group: null },
    { group: ROOM, all: true },
  ]) {
    const messages = [{ ...target, data: { json: 1 } }];
    await assert.rejects(hub.transaction(messages), /user|all|group/);
    assert.equal((await failureOf(hub.publishMany(messages)))[0], 0);
  }
  assert.deepEqual(proxy.requests, []);
});

test("batches fit the gateway's limit in bytes, and the largest message goes alone", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const sizes = [
    { text: "€".repeat(130_000) },
    { text: "\u0001".repeat(65_000) },
    { binary: new Uint8Array(290_000) },
  ];
  const largest = { binary: new Uint8Array(2 ** 20) };
  const all = [...sizes, ...sizes, largest, sizes[0]];
  await behindProxy().publishMany(all.map((data) => ({ group: "a", data })));
  assert.deepEqual(
    proxy.requests.map((line) => line.split(":")[1]),
    ["transaction", "transaction", "transaction", "send", "send"],
  );
});

test("batches are halved for a gateway with a lower limit, up to a message that is too large", async (t) => {
  const env = { ONCEWIRE_MESSAGE_BYTES_MAX: "1000" };
  const { hub } = await setUp(t, { env });
  const messages = messagesOf(150);
  messages[120] = messageOf("x".repeat(1_000));
  const failure = await failureOf(hub.publishMany(messages));
  assert.deepEqual(failure, [120, 0, "BadRequest"]);
  assert.deepEqual(await dataIn(hub, ROOM), numbers(120));
});

test("a known id counts as published, and the call stops exactly at a refused message", async (t) => {
  const { hub } = await setUp(t);
  await hub.publish(ROOM, { json: 1 }, { id: "1" });
  const messages = numbers(50).map((n) => ({ ...messageOf(n), id: `${n}` }));
  messages[20] = messages[19];
  messages[37].id = "1";
  const failure = await failureOf(hub.publishMany(messages));
  assert.deepEqual(failure, [37, 0, "PayloadMismatch"]);
  const expected = numbers(37).filter((number) => number !== 21);
  assert.deepEqual(await dataIn(hub, ROOM), expected);
});

test("all messages before an invalid one, or before the iterable throws, are published", async (t) => {
  const { hub } = await setUp(t);
  const invalid = [...messagesOf(3), messageOf(1n), messageOf(4)];
  assert.deepEqual(await failureOf(hub.publishMany(invalid)), [
    3,
    0,
    "TypeError",
  ]);
  function* failing() {
    yield* messagesOf(2);
    throw new RangeError("no more");
  }
  const failure = await failureOf(hub.publishMany(failing()));
  assert.deepEqual(failure, [2, 0, "RangeError"]);
  assert.deepEqual(await dataIn(hub, ROOM), [1, 2, 3, 1, 2]);
});

test("a batch with an unknown outcome is counted, nothing follows it, and the iterable is closed", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  let isClosed = false;
  function* messages() {
    try {
      yield* messagesOf(300);
    } finally {
      isClosed = true;
    }
  }
  // The refusal of the retry says nothing about the lost attempt.
  proxy.loses = () => proxy.requests.length === 2;
  proxy.answers = () => (proxy.lost > 0 ? 403 : undefined);
  const failure = await failureOf(behindProxy().publishMany(messages()));
  assert.deepEqual(failure, [100, 100, "OutcomeUnknownError"]);
  assert.ok(isClosed);
  assert.deepEqual(await dataIn(hub, ROOM), numbers(200));
});

for (const when of ["before the halves", "after the halves"]) {
  test(`a refused batch is published once if an unanswered attempt arrives ${when}`, async (t) => {
    const { hub, behindProxy } = await setUp(t);
    await hub.putSubscription("jobs", [ROOM], { backlogMax: 10 });
    const { fetch } = globalThis;
    let arrive;
    t.mock.method(globalThis, "fetch", async (url, options) => {
      if (!arrive) {
        arrive = () => fetch(url, options);
        throw new TypeError("a proxy holds the request");
      }
      const response = await fetch(url, options);
      if (response.status === 413) {
        await hub.deleteSubscription("jobs");
        if (when === "before the halves") await arrive();
      }
      return response;
    });
    assert.equal(await behindProxy().publishMany(messagesOf(20)), 20);
    await arrive();
    assert.deepEqual(await dataIn(hub, ROOM), numbers(20));
  });
}

test("a published batch is not halved if a gateway with a lower limit refuses its retry", async (t) => {
  const { gateway, proxy, hub, behindProxy } = await setUp(t, { disk: true });
  proxy.loses = async () => {
    if (proxy.lost > 0) return false;
    await gateway.stop();
    gateway.env = { ONCEWIRE_MESSAGE_BYTES_MAX: "1000" };
    await gateway.launch();
    return true;
  };
  const failure = await failureOf(behindProxy().publishMany(messagesOf(50)));
  assert.deepEqual(failure, [0, 50, "OutcomeUnknownError"]);
  assert.deepEqual(await dataIn(hub, ROOM), numbers(50));
});

test("a wrong key costs one request", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const connectionString = `${proxy.connectionString};AccessKey=wrong`;
  const hub = behindProxy({ connectionString });
  const failure = await failureOf(hub.publishMany(messagesOf(150)));
  assert.deepEqual(failure, [0, 0, "Unauthorized"]);
  assert.equal(proxy.requests.length, 1);
});

test("an abort leaves only a batch that was sent in doubt", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const abort = new AbortController();
  const { signal } = abort;
  const publish = () =>
    failureOf(behindProxy().publishMany(messagesOf(150), { signal }));
  proxy.loses = () =>
    proxy.requests.length === 2 &&
    new Promise(() => abort.abort(new RangeError("enough")));
  assert.deepEqual(await publish(), [100, 50, "RangeError"]);
  assert.deepEqual(await publish(), [0, 0, "RangeError"]);
});

test("an abort does not wait for the iterable, which is closed at its next message", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const abort = new AbortController();
  const seen = [];
  async function* messages() {
    try {
      yield* messagesOf(101);
      abort.abort(new RangeError("enough"));
      await new Promise(setImmediate);
      seen.push("resumed");
      yield messageOf(102);
      seen.push("read on");
    } finally {
      seen.push("closed");
    }
  }
  const { signal } = abort;
  const publishing = behindProxy().publishMany(messages(), { signal });
  assert.deepEqual(await failureOf(publishing), [100, 0, "RangeError"]);
  assert.deepEqual(seen, []);
  await until("the iterable's end", () => seen.includes("closed"));
  assert.deepEqual(seen, ["resumed", "closed"]);
  assert.equal(proxy.requests.length, 1);
});
