/** `oncewire-client/server`: `publish` with the option `latest`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "oncewire-client/server";

import { dataIn, setUp } from "./support/hub.js";
import { numbers, until, within } from "./support/scene.js";

const ROOM = "room.1";
const SENT = { duplicate: false };
const DROPPED = { duplicate: false, dropped: true };

const publish = (hub, json, options) =>
  hub.publish(ROOM, { json }, { latest: true, ...options });

/** Holds the proxy's responses to `latest` values for `ROOM`, until the result is called. */
function holdResponses(proxy) {
  let release;
  const released = new Promise((resolve) => (release = resolve));
  proxy.loses = (line) => line.includes(`${ROOM}/:send?latest`) && released;
  return () => release(false);
}

/**
 * Makes the next request fail after it has left. The result lets it arrive, and returns the gateway's status. Later
 * requests never time out, because a hub without retries would give a slow gateway only 5 s.
 */
function strandNextRequest(t) {
  const realFetch = fetch;
  const patientFetch = (url, options) =>
    realFetch(url, { ...options, signal: undefined });
  const mock = t.mock.method(globalThis, "fetch", patientFetch);
  let request;
  mock.mock.mockImplementationOnce(async (url, options) => {
    request = [url, options];
    throw new Error("no response in time");
  });
  return async () => (await patientFetch(...request)).status;
}

test("no value goes backwards across a restart of the gateway", async (t) => {
  const { gateway, hub } = await setUp(t, { disk: true });
  const calls = [];
  const timer = setInterval(() => calls.push(publish(hub, calls.length)), 20);
  t.after(() => clearInterval(timer));
  async function publishMore() {
    const count = calls.length + 20;
    await until("more values", () => calls.length >= count);
  }
  for (const end of ["stop", "kill"]) {
    await publishMore();
    await gateway[end]();
    await publishMore();
    await gateway.launch();
    await within("a value after the restart", calls.at(-1));
  }
  await publishMore();
  clearInterval(timer);

  const results = await within("all calls", Promise.all(calls));
  const sent = [...results.keys()].filter((index) => !results[index].dropped);
  assert.deepEqual(await dataIn(hub, ROOM), sent);
  assert.equal(sent.at(-1), calls.length - 1);
  assert.ok(sent.length < calls.length);
});

test("one value is sent and the newest waits, for each group alone", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const release = holdResponses(proxy);
  const calls = [1, 2, 3, 4].map((value) => publish(hub, value));
  assert.deepEqual(await within("a dropped value", calls[2]), DROPPED);
  const other = hub.publish("room.2", { json: 0 }, { latest: true });
  assert.deepEqual(await within("the other group", other), SENT);
  release();
  assert.deepEqual(await Promise.all(calls), [SENT, DROPPED, DROPPED, SENT]);
  assert.deepEqual(await dataIn(hub, ROOM), [1, 4]);
});

test("an ordinary publish follows the group's earlier values, and is never dropped", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const release = holdResponses(proxy);
  void publish(hub, 10);
  void publish(hub, 90);
  const done = hub.publish(ROOM, { json: "done" });
  await within("the other group", hub.publish("room.2", { json: 0 }));
  release();
  assert.deepEqual(await done, SENT);
  await publish(hub, 0);
  assert.deepEqual(await dataIn(hub, ROOM), [10, 90, "done", 0]);
});

for (const earlier of [[], [90]]) {
  test(`a value follows an earlier ordinary publish, behind ${earlier.length} values`, async (t) => {
    const { hub } = await setUp(t);
    const realFetch = fetch;
    let release;
    const released = new Promise((resolve) => (release = resolve));
    t.mock.method(globalThis, "fetch", async (url, options) => {
      const isOrdinary = !String(url).includes("latest");
      if (isOrdinary) await released;
      return realFetch(url, options);
    });
    const calls = [
      ...earlier.map((value) => publish(hub, value)),
      hub.publish(ROOM, { json: "done" }),
      publish(hub, 0),
    ];
    for (const json of numbers(5)) {
      const other = hub.publish("room.2", { json }, { latest: true });
      await within("the other group", other);
    }
    release();
    await within("all calls", Promise.all(calls));
    assert.deepEqual(await dataIn(hub, ROOM), [...earlier, "done", 0]);
  });
}

test("close waits for the value that waits, and for the publish behind it", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const ended = [];
  for (const value of [1, 2]) {
    void publish(hub, value).then(() => ended.push(value));
  }
  await hub.close();
  assert.equal(proxy.requests.length, 2);
  void publish(hub, 3);
  void hub.publish(ROOM, { json: "done" });
  await hub.close();
  assert.equal(proxy.requests.length, 4);
  assert.deepEqual(ended, [1, 2]);
});

test("a call that waits rejects as soon as it is aborted, and is not sent", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const release = holdResponses(proxy);
  const abort = new AbortController();
  const { signal } = abort;
  void publish(hub, 1);
  const calls = [
    publish(hub, 2, { signal }),
    hub.publish(ROOM, { json: 3 }, { signal }),
  ];
  abort.abort();
  const rejections = calls.map((call) =>
    assert.rejects(call, { name: "AbortError" }),
  );
  await within("the rejections", Promise.all(rejections));
  release();
  await hub.publish(ROOM, { json: 4 });
  assert.deepEqual(await dataIn(hub, ROOM), [1, 4]);
});

test("a value whose call has failed can't arrive after a newer one", async (t) => {
  const { hub: reader, behindProxy } = await setUp(t);
  const hub = behindProxy({ retrySeconds: 0 });
  const arrive = strandNextRequest(t);
  await assert.rejects(publish(hub, 1), { name: "OutcomeUnknownError" });
  assert.deepEqual(await publish(hub, 2), SENT);
  assert.equal(await arrive(), 400);
  assert.deepEqual(await dataIn(reader, ROOM), [2]);
});

test("a value whose call has failed can't arrive after an ordinary publish", async (t) => {
  const { hub: reader, behindProxy } = await setUp(t);
  const hub = behindProxy({ retrySeconds: 0 });
  const arrive = strandNextRequest(t);
  await assert.rejects(publish(hub, 90), { name: "OutcomeUnknownError" });
  await hub.publish(ROOM, { json: "done" });
  await arrive();
  assert.deepEqual(await dataIn(reader, ROOM), ["done"]);
});

test("a value follows one whose call has failed, but which has arrived", async (t) => {
  const { hub: reader, proxy, behindProxy } = await setUp(t);
  const hub = behindProxy({ retrySeconds: 0 });
  const arrive = strandNextRequest(t);
  await assert.rejects(publish(hub, 1), { name: "OutcomeUnknownError" });
  assert.equal(await arrive(), 202);

  proxy.answers = () => 502;
  await assert.rejects(publish(hub, 2), { name: "UnavailableError" });
  proxy.answers = () => undefined;
  assert.deepEqual(await publish(hub, 3), SENT);
  assert.deepEqual(await dataIn(reader, ROOM), [1, 3]);
});

test("a value follows a failed call that the gateway would refuse as too old", async (t) => {
  const { hub: reader, behindProxy } = await setUp(t);
  const hub = behindProxy({ retrySeconds: 0 });
  const arrive = strandNextRequest(t);
  const yesterday = new Date(Date.now() - 86_400_000).toUTCString();
  t.mock.method(Date.prototype, "toUTCString", () => yesterday, { times: 1 });
  await assert.rejects(publish(hub, 1), { name: "OutcomeUnknownError" });
  assert.deepEqual(await publish(hub, 2), SENT);
  assert.equal(await arrive(), 412);
  assert.deepEqual(await dataIn(reader, ROOM), [2]);
});

test("a Hub remembers the failed calls of 10,000 groups", async (t) => {
  const methods = [];
  const realFetch = fetch;
  t.after(() => (globalThis.fetch = realFetch));
  globalThis.fetch = async (_, { method }) => {
    methods.push(method);
    throw new Error("no response in time");
  };
  const connectionString = "Endpoint=http://gateway;AccessKey=a";
  const hub = new Hub("chat", { connectionString, retrySeconds: 0 });
  const fail = (group) =>
    assert.rejects(hub.publish(`${group}`, { json: 1 }, { latest: true }));
  const groups = numbers(10_001);
  for (const group of groups) await fail(group);
  await fail(groups[1]);
  await fail(groups[0]);
  assert.deepEqual(methods.slice(-2), ["DELETE", "POST"]);
});

test("only a publish to a group takes latest, and not with an id or protobuf", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const data = { json: 1 };
  const latest = { latest: true };
  const calls = [
    () => hub.sendToUser("ada", data, latest),
    () => hub.sendToConnection("id", data, latest),
    () => hub.sendToAll(data, latest),
    () => hub.stream(ROOM, ["part"], latest),
    () => hub.transaction([{ group: ROOM, data, ...latest }]),
    () => hub.transaction([{ group: ROOM, data }], latest),
    () => hub.publish(ROOM, { protobuf: Uint8Array.of(10, 1, 97) }, latest),
    () => publish(hub, 1, { id: "one" }),
    () => publish(hub, 1, { latest: "false" }),
  ];
  for (const call of calls) {
    await assert.rejects(call, { name: "TypeError", message: /latest/ });
  }
  await publish(hub, 1, { latest: false });
  await publish(hub, 1, { excluded: ["id"] });
  assert.deepEqual(
    proxy.requests.map((line) => line.split("/").at(-1)),
    [":send", ":send?excluded=id&latest=true"],
  );
});
