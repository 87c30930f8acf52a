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
