/** The streams of `oncewire-client/server`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { streamTexts } from "oncewire-client/server";

import { dataIn, setUp, toArray } from "./support/hub.js";
import { connect, numbers, until } from "./support/scene.js";

const ROOM = "room.1";

/** The text of each stream of the room, and how it ended. */
async function attemptsIn(hub) {
  const attempts = [];
  for await (const { stream, data } of hub.historyAfter(ROOM)) {
    if (stream.streamSequenceId === 1) attempts.push(["", "open"]);
    attempts.at(-1)[0] += data;
    if (stream.endOfStream)
      attempts.at(-1)[1] = stream.error?.name ?? "complete";
  }
  return attempts;
}

/** A source that has these chunks, and then stays silent. */
function silentAfter(...chunks) {
  const source = new ReadableStream({
    start: (controller) => chunks.forEach((chunk) => controller.enqueue(chunk)),
    cancel() {
      source.isCancelled = true;
    },
  });
  return source;
}

const hasText = (hub) =>
  until("a part", async () => (await attemptsIn(hub)).length > 0);

test("a stream is batched and exact although responses are lost", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  const words = numbers(3_000).map((number) => `wörd${number} `);
  async function* chunks() {
    for (const word of words) yield* [null, word, ""];
  }
  proxy.loseEveryOther(":append");
  assert.equal(
    await behindProxy().stream(ROOM, chunks(), { metadata: { by: "me" } }),
    true,
  );
  assert.deepEqual(await attemptsIn(hub), [[words.join(""), "complete"]]);
  assert.deepEqual((await hub.history(ROOM)).value[0].metadata, { by: "me" });
  assert.ok(proxy.lost >= 2 && proxy.requests.length < words.length / 2);
});

test("an endless source waits for the gateway, and a Stop closes it", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  let count = 0;
  let isClosed = false;
  function* chunks() {
    try {
      for (; ; count++) yield "x".repeat(1_000);
    } finally {
      isClosed = true;
    }
  }
  proxy.loses = async () => {
    if (count === 0) return false;
    if (proxy.lost < 3) return true;
    await hub.cancelStream(ROOM, "a");
  };
  assert.equal(await behindProxy().stream(ROOM, chunks(), { id: "a" }), false);
  await until("the source's end", () => isClosed);
  // One batch of 64 KiB is under way, and one is read while the next finds the Stop.
  assert.ok(count <= 3 * 66, `${count} chunks`);
  assert.equal((await attemptsIn(hub))[0][1], "Cancelled");
  assert.equal(await hub.cancelStream(ROOM, "a"), false);
});

test("a silent writer learns of a Stop", async (t) => {
  const { hub } = await setUp(t);
  const source = silentAfter("half");
  let signal;
  const start = (given) => {
    signal = given;
    return source;
  };
  const writing = hub.stream(ROOM, start, { id: "a" });
  await hasText(hub);
  assert.equal(await hub.cancelStream(ROOM, "a"), true);
  assert.deepEqual([await writing, signal.aborted], [false, true]);
  await until("the source's end", () => source.isCancelled);
});

test("a Stop that comes before its stream is remembered, and the model is not asked", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  assert.equal(await behindProxy().cancelStream(ROOM, "a"), false);
  assert.match(proxy.requests[0], /pendingSeconds=3600$/);
  proxy.loseEveryOther(":append");
  const model = t.mock.fn(() => ["too late"]);
  assert.equal(await behindProxy().stream(ROOM, model, { id: "a" }), false);
  assert.equal(model.mock.callCount(), 0);

  assert.equal(await hub.cancelStream(ROOM, "b", { pendingSeconds: 0 }), false);
  assert.equal(
    await hub.stream(ROOM, async () => ["in time"], { id: "b" }),
    true,
  );
  assert.deepEqual(await attemptsIn(hub), [
    ["", "Cancelled"],
    ["in time", "complete"],
  ]);
});

test("a source's failure aborts the stream without showing its text", async (t) => {
  const { hub } = await setUp(t);
  async function* chunks() {
    yield "half";
    throw new RangeError("a secret");
  }
  await assert.rejects(hub.stream(ROOM, chunks()), RangeError);
  await assert.rejects(hub.stream(ROOM, ["good", { big: 1n }]), TypeError);
  await assert.rejects(
    hub.stream(ROOM, () => "no chunks"),
    TypeError,
  );
  assert.deepEqual(await attemptsIn(hub), [
    ["half", "UserError"],
    ["good", "UserError"],
    ["", "UserError"],
  ]);
  assert.doesNotMatch(JSON.stringify(await hub.history(ROOM)), /secret/);
});

test("a signal aborts the stream, and closes the source", async (t) => {
  const { hub } = await setUp(t);
  const source = silentAfter("half");
  const controller = new AbortController();
  const writing = hub.stream(ROOM, source, { signal: controller.signal });
  await hasText(hub);
  controller.abort();
  await assert.rejects(writing, { name: "AbortError" });
  await until("the source's end", () => source.isCancelled);
  assert.deepEqual(await attemptsIn(hub), [["half", "UserError"]]);
});

test("the halves of a character are joined", async (t) => {
  const { hub } = await setUp(t);
  await hub.stream(ROOM, [
    "a\ud83d",
    "\ude00",
    "\ud83d",
    "\ude00b\ude00",
    "\ud83d",
  ]);
  assert.deepEqual(await attemptsIn(hub), [["a😀😀b\ufffd\ufffd", "complete"]]);
});

test("the AI SDK's UI chunks become the same parts as over a socket", async (t) => {
  const { gateway, hub } = await setUp(t);
  const chunks = [
    { type: "start" },
    { type: "text-start", id: "1" },
    { type: "text-delta", id: "1", delta: "a\ud83d" },
    { type: "text-delta", id: "1", delta: "\ude00b" },
    { type: "text-end", id: "1" },
    { type: "finish" },
  ];
  await hub.stream("room.rest", ReadableStream.from(chunks));
  await (
    await connect(t, gateway)
  ).stream("room.socket", ReadableStream.from(chunks));
  for (const group of ["room.rest", "room.socket"]) {
    const parts = await dataIn(hub, group);
    const text = parts.filter((part) => typeof part === "string").join("");
    const others = parts.filter((part) => typeof part !== "string");
    assert.deepEqual([text, others], ["a😀b", chunks.toSpliced(2, 2)]);
  }
});

test("a used id is refused, and neither reads the source nor harms the other stream", async (t) => {
  const { hub } = await setUp(t);
  const { readable, writable } = new TransformStream();
  const writer = writable.getWriter();
  const first = hub.stream(ROOM, readable, { id: "a" });
  await writer.write("one");
  await hasText(hub);
  const source = silentAfter("two");
  await assert.rejects(hub.stream(ROOM, source, { id: "a" }), {
    code: "StreamEnded",
  });
  await until("the source's end", () => source.isCancelled);
  await writer.close();
  assert.equal(await first, true);
  await assert.rejects(hub.stream(ROOM, ["three"], { id: "a" }), {
    code: "StreamEnded",
  });
  assert.deepEqual(await attemptsIn(hub), [["one", "complete"]]);
});

test("streamTexts leaves out failed and headless streams, and another user's parts", async (t) => {
  const { hub } = await setUp(t);
  const entries = () => toArray(hub.historyAfter(ROOM));
  async function* interrupted(id, interrupt) {
    yield "half";
    await until("the half", async () => streamTexts(await entries()).has(id));
    await interrupt();
    yield " more";
  }
  const write = (id, interrupt) =>
    hub.stream(ROOM, interrupted(id, interrupt), { id });
  await write("whole", () => hub.publish(ROOM, { text: "between" }));
  await write("stopped", () => hub.cancelStream(ROOM, "stopped"));
  await assert.rejects(
    write("failed", () => Promise.reject(new RangeError())),
    RangeError,
  );
  const texts = (messages) => Object.fromEntries(streamTexts(messages));
  assert.deepEqual(texts(await entries()), {
    whole: "half more",
    stopped: "half",
  });
  assert.deepEqual(texts((await entries()).slice(1)), { stopped: "half" });

  const part = (fromUserId, streamSequenceId, data) => ({
    fromUserId,
    dataType: "text",
    data,
    stream: { streamId: "a", streamSequenceId },
  });
  assert.deepEqual(
    texts([
      part("eve", 1, "x"),
      part("ada", 1, "a"),
      part("eve", 2, "y"),
      part("ada", 2, "b"),
    ]),
    { a: "ab" },
  );
});

/** Returns the text of a stream whose parts are given as `[number, lease]`. Each part's text is its number. */
function textOfParts(...parts) {
  const messages = parts.map(([streamSequenceId, lease]) => ({
    dataType: "text",
    data: String(streamSequenceId),
    stream: { streamId: "a", streamSequenceId, lease },
  }));
  return streamTexts(messages).get("a");
}

test("streamTexts leaves out a stream that lacks parts", () => {
  assert.equal(textOfParts([1], [3], [4]), undefined);
  assert.equal(textOfParts([1], [2], [2], [3]), undefined);
  assert.equal(textOfParts([1], [3], [1], [2]), "12");
});

test("streamTexts never joins the parts of two leases", () => {
  assert.equal(textOfParts([1, 7], [1, 8], [2, 7], [3, 7]), "1");
  assert.equal(textOfParts([1, 7], [1, 8], [2, 7], [2, 8]), "12");
});
