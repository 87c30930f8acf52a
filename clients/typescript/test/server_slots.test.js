/**
 * `oncewire-client/server`: calls that wait for one of a hub's 100 connections, with mocked timers.
 *
 * No test in this file may use the real `fetch`, for the reason in server_timeouts.test.js.
 */
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { Hub } from "oncewire-client/server";

/** A hub whose requests stay in `open` until the test answers them, or they are aborted. */
function setUp(t, options) {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  t.mock.method(console, "warn", () => {});
  const scene = { now: 0, open: new Set(), sent: new Set() };
  t.mock.method(performance, "now", () => scene.now);
  scene.fetch = t.mock.method(globalThis, "fetch", (url, { signal }) => {
    scene.sent.add(url.split("/").at(-2));
    return new Promise((resolve, reject) => {
      const request = { url, resolve };
      scene.open.add(request);
      signal.onabort = () => {
        scene.open.delete(request);
        reject(signal.reason);
      };
    });
  });
  scene.hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a", options);

  /** Returns an object for each call, which gets its `outcome` and the time of that. */
  scene.publish = (count, options) =>
    Array.from({ length: count }, () => {
      const call = { group: crypto.randomUUID() };
      const end = (outcome) => Object.assign(call, { outcome, at: scene.now });
      scene.hub.publish(call.group, { text: "" }, options).then(
        () => end("published"),
        (error) => end(error.name),
      );
      return call;
    });
  scene.pass = async (seconds) => {
    await setImmediate();
    for (let step = 0; step < seconds * 2; step++) {
      scene.now += 500;
      t.mock.timers.tick(500);
      await setImmediate();
    }
  };
  scene.answer = async (status = 202) => {
    const headers = { "api-supported-versions": "1" };
    for (const request of scene.open) {
      request.resolve(new Response(null, { status, headers }));
    }
    scene.open.clear();
    await setImmediate();
  };
  return scene;
}

const outcomesOf = (calls) => [...new Set(calls.map(({ outcome }) => outcome))];

for (const retrySeconds of [0, 10]) {
  test(`with retrySeconds ${retrySeconds}, waiting uses up no time while the gateway answers`, async (t) => {
    const { publish, pass, answer, open } = setUp(t, { retrySeconds });
    const calls = publish(800);
    for (let round = 0; round < 8; round++) {
      await pass(4);
      assert.equal(open.size, 100);
      await answer();
    }
    assert.deepEqual(outcomesOf(calls), ["published"]);
  });

  test(`with retrySeconds ${retrySeconds}, a frozen gateway ends all calls in time, and only sent ones are in doubt`, async (t) => {
    const { publish, pass, answer, open, sent } = setUp(t, { retrySeconds });
    const first = publish(400);
    await pass(2);
    const second = publish(400);
    await pass(retrySeconds + 5);
    assert.ok(first.every(({ at }) => at <= (retrySeconds + 5) * 1_000));
    const calls = [...first, ...second];
    const wasSent = ({ group }) => sent.has(group);
    const unsent = calls.filter((call) => !wasSent(call));
    assert.deepEqual(outcomesOf(calls.filter(wasSent)), [
      "OutcomeUnknownError",
    ]);
    assert.deepEqual(outcomesOf(unsent), ["UnavailableError"]);

    publish(101);
    await pass(0);
    assert.equal(open.size, 100, "every slot is free again");
    await answer();
  });
}

test("a call that has waited for long is still retried", async (t) => {
  const { publish, pass, answer } = setUp(t);
  const last = publish(401).at(-1);
  for (const status of [202, 202, 202, 202, 503]) {
    await pass(4);
    await answer(status);
  }
  await pass(1);
  await answer();
  assert.equal(last.outcome, "published");
});

test("calls that a full job queue refuses hold no slot between their attempts", async (t) => {
  const { publish, pass, answer, sent } = setUp(t);
  const last = publish(101).at(-1);
  await pass(0);
  assert.ok(!sent.has(last.group));
  await answer(429);
  await answer();
  assert.equal(last.outcome, "published");
});

test("a call's time begins after the loop that starts it", async (t) => {
  const scene = setUp(t);
  const calls = scene.publish(101);
  scene.now += 60_000;
  t.mock.timers.tick(60_000);
  await scene.pass(1);
  await scene.answer();
  await scene.answer();
  assert.deepEqual(outcomesOf(calls), ["published"]);
});

test("a signal ends a waiting call, which is never sent", async (t) => {
  const { publish, pass, answer, open, sent } = setUp(t);
  const abort = new AbortController();
  publish(100);
  const aborted = publish(5, { signal: abort.signal });
  publish(101);
  await pass(0);
  abort.abort();
  await pass(0);
  assert.deepEqual(outcomesOf(aborted), ["AbortError"]);
  await answer();
  assert.equal(open.size, 100);
  assert.ok(!aborted.some(({ group }) => sent.has(group)));
});

test("hub.request and streams neither wait for other calls, nor make them wait", async (t) => {
  const { hub, publish, pass, open } = setUp(t);
  for (let count = 0; count < 150; count++) void hub.request("GET", "slow");
  publish(150);
  void hub.request("POST", "subscriptions/jobs/:settle", {});
  void hub.stream("a", ["part"]);
  await pass(0);
  const count = (end) =>
    [...open].filter(({ url }) => url.endsWith(end)).length;
  assert.deepEqual(
    ["slow", ":send", ":settle", ":append"].map(count),
    [150, 100, 1, 1],
  );
});

test("in workerd, where a call may never end, no call waits for others", async (t) => {
  const real = Object.getOwnPropertyDescriptor(globalThis, "navigator");
  const value = { userAgent: "Cloudflare-Workers" };
  Object.defineProperty(globalThis, "navigator", { value, configurable: true });
  const { publish, pass, open } = setUp(t);
  if (real) Object.defineProperty(globalThis, "navigator", real);
  else delete globalThis.navigator;
  publish(101);
  await pass(0);
  assert.equal(open.size, 101);
});
