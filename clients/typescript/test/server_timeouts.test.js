/**
 * `oncewire-client/server`: how long a call waits for its response, with mocked timers.
 *
 * No test in this file may use the real `fetch`. If one of its sockets closes while `clearTimeout` is mocked, the
 * socket's timer keeps running, and Node.js 20 throws when that timer fires.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "oncewire-client/server";

const ROOM = "room.1";

test("a response that trickles is not awaited for ever", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  t.mock.method(performance, "now", () => now);
  t.mock.method(globalThis, "fetch", async (_, { signal }) => {
    // One byte arrives each second, and the last after a minute.
    function pull(body) {
      now += 1_000;
      t.mock.timers.tick(1_000);
      signal.throwIfAborted();
      if (now > 60_000) body.close();
      else body.enqueue(Uint8Array.of(32));
    }
    const body = new ReadableStream({ pull }, { highWaterMark: 0 });
    return new Response(body, { headers: { "api-supported-versions": "1" } });
  });
  const hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a", {
    retrySeconds: 0,
  });
  await assert.rejects(hub.publish(ROOM, { text: "" }), {
    name: "OutcomeUnknownError",
    message: /no response in time/,
  });
});

test("a large publish to a frozen gateway ends before 30 seconds", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  let now = 0;
  t.mock.method(performance, "now", () => now);
  t.mock.method(globalThis, "fetch", async (_, { signal }) => {
    while (!signal.aborted) {
      now += 1_000;
      t.mock.timers.tick(1_000);
    }
    throw signal.reason;
  });
  const hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a");
  await assert.rejects(hub.publish(ROOM, { text: "x".repeat(1_000_000) }), {
    message: /no response in time/,
  });
  assert.equal(now, 15_000);
});

/** Publishes through a `fetch` that takes `ms` each time. Returns the outcome and the mocked time that has passed. */
async function publishTaking(t, ms) {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(console, "warn", () => {});
  let now = 0;
  t.mock.method(performance, "now", () => now);
  t.mock.method(globalThis, "fetch", (_, { signal }) => {
    const { promise, resolve, reject } = Promise.withResolvers();
    const headers = { "api-supported-versions": "1" };
    setTimeout(() => resolve(new Response("", { headers })), ms);
    signal.onabort = () => reject(signal.reason);
    return promise;
  });
  const hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a");
  let outcome;
  hub.publish(ROOM, { text: "" }).then(
    () => (outcome = "done"),
    ({ name }) => (outcome = name),
  );
  for (;;) {
    await new Promise(setImmediate);
    if (outcome) return { outcome, now };
    now += 100;
    t.mock.timers.tick(100);
  }
}

test("a call succeeds although each lookup of the name takes over 5 seconds", async (t) => {
  assert.equal((await publishTaking(t, 5_500)).outcome, "done");
});

test("a small publish to a frozen gateway ends after two attempts", async (t) => {
  const { outcome, now } = await publishTaking(t, 3_600_000);
  assert.equal(outcome, "OutcomeUnknownError");
  assert.equal(fetch.mock.callCount(), 2);
  assert.ok(now < 16_000);
});
