/** `oncewire-client/server`: tokens, publishing, retries, history and subscriptions. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { inspect } from "node:util";

import { RefusedError } from "oncewire-client";
import {
  Hub,
  OutcomeUnknownError,
  UnavailableError,
} from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { freePort } from "../../../tests/tools/js/ports.js";
import { dataIn, setUp, toArray } from "./support/hub.js";
import {
  clientOf,
  collect,
  connect,
  numbers,
  subscriptionsOf,
  until,
} from "./support/scene.js";

const ROOM = "room.1";

const messagesOf = (values, group = ROOM) =>
  values.map((json) => ({ group, data: { json } }));

test("a client URL has its user, roles and groups, and each kind of payload arrives", async (t) => {
  const { gateway, hub } = await setUp(t);
  const group = "a/b ü?#%+'";
  const getUrl = () =>
    hub.clientUrl({
      user: "zoë",
      roles: ["webpubsub.sendToGroup.mine"],
      groups: [group],
    });
  const client = await connect(t, gateway, { getUrl, protocol: "protobuf" });
  assert.equal(client.userId, "zoë");
  await client.publish("mine", { json: 1 });
  await assert.rejects(client.publish("yours", { json: 1 }), {
    code: "Forbidden",
  });

  const messages = collect(client);
  const payloads = [
    { text: "é" },
    { text: "" },
    { json: { a: [1] } },
    { json: "a" },
    { binary: Uint8Array.of(255) },
    { protobuf: Uint8Array.of(10, 1, 97) },
  ];
  for (const data of payloads) await hub.publish(group, data);
  await hub.stream(group, ["part"], { id: "x/y z" });
  await until("the messages", () => messages.length > payloads.length);
  assert.deepEqual(
    messages.slice(0, payloads.length).map(({ data }) => data),
    payloads,
  );
  assert.equal(messages[payloads.length].stream.streamId, "x/y z");

  const url = await hub.clientUrl({
    endpoint: "https://example.com/ws/",
    minutes: 2,
  });
  const [address, token] = url.split("?access_token=");
  const { iat, exp } = JSON.parse(
    Buffer.from(token.split(".")[1], "base64url"),
  );
  assert.deepEqual(
    [address, exp - iat],
    ["wss://example.com/ws/client/hubs/chat", 120],
  );
});

test("revokeTokens covers the tokens from before the call, also within a millisecond, and no later one", async (t) => {
  const { hub } = await setUp(t);
  const user = "a/b ü";
  async function opens(url) {
    const client = clientOf(t, undefined, { getUrl: () => url });
    const error = await client.start().then(
      () => {},
      (error) => error,
    );
    await client.close();
    if (error) assert.equal(error.status, 401);
    return !error;
  }
  for (let round = 0; round < 5; round++) {
    const before = hub.clientUrl({ user });
    await hub.revokeTokens(user);
    const after = hub.clientUrl({ user });
    assert.deepEqual(
      [await opens(await before), await opens(await after)],
      [false, true],
    );
  }

  const issuedBefore = new Date(Date.now() + 10_000);
  await hub.revokeTokens(user, { issuedBefore });
  for (const offset of [-1, 0]) {
    const issuedAt = new Date(issuedBefore.getTime() + offset);
    assert.equal(
      await opens(await hub.clientUrl({ user, issuedAt })),
      offset === 0,
    );
  }
  await assert.rejects(
    hub.revokeTokens(user, { issuedBefore: new Date(Date.now() + 3_600_000) }),
    { code: "BadRequest" },
  );
  await assert.rejects(hub.revokeTokens(undefined), TypeError);
  await assert.rejects(hub.clientUrl({ issuedAt: Date.now() }), TypeError);
});

test("ONCEWIRE_CONNECT is read at first use", async (t) => {
  const { gateway } = await setUp(t);
  delete process.env.ONCEWIRE_CONNECT;
  const hub = new Hub("chat");
  await assert.rejects(hub.clientUrl(), {
    name: "TypeError",
    message: /ONCEWIRE_CONNECT/,
  });
  process.env.ONCEWIRE_CONNECT = gateway.connectionString.replace(
    `:${gateway.port}`,
    `;Port=${gateway.port}`,
  );
  t.after(() => delete process.env.ONCEWIRE_CONNECT);
  assert.ok((await hub.clientUrl()).startsWith(`ws://${gateway.address}/`));
});

test("a message id is published once", async (t) => {
  const { hub } = await setUp(t);
  const options = {
    id: "order, 1",
    metadata: { note: "a b" },
    ttlSeconds: 300,
  };
  for (const duplicate of [false, true]) {
    assert.deepEqual(await hub.publish(ROOM, { json: 1 }, options), {
      duplicate,
    });
  }
  const [first, second, third] = messagesOf([1, 2, 3]);
  await assert.rejects(
    hub.transaction([second, { ...third, ...options }]),
    (error) => {
      assert.deepEqual([error.code, error.status], ["PayloadMismatch", 409]);
      return error instanceof RefusedError;
    },
  );
  await hub.transaction([{ ...first, ...options }, third]);
  assert.deepEqual(await dataIn(hub, ROOM), [1, 3]);
  assert.equal((await hub.history(ROOM)).value[0].metadata.note, "a b");
});

test("lost responses and a killed gateway neither repeat nor reorder", async (t) => {
  const { gateway, proxy, hub, behindProxy } = await setUp(t, { disk: true });
  proxy.loses = async () => {
    if (proxy.requests.length === 9) {
      await gateway.kill();
      await gateway.launch();
    }
    return proxy.requests.length % 2 === 1;
  };
  const flaky = behindProxy();
  for (const json of numbers(12)) {
    const id = json % 2 === 0 ? String(json) : undefined;
    assert.deepEqual(await flaky.publish(ROOM, { json }, { id }), {
      duplicate: false,
    });
  }
  assert.ok(proxy.lost >= 10);
  assert.deepEqual(await dataIn(hub, ROOM), numbers(12));
});

test("an error tells whether the request may have run", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  const hasty = behindProxy({ retrySeconds: 0.3 });
  proxy.loses = () => true;
  await assert.rejects(
    hasty.publish(ROOM, { text: "once" }),
    OutcomeUnknownError,
  );
  await until("the request", () => proxy.lost > 0);
  assert.deepEqual(await dataIn(hub, ROOM), ["once"]);
  await assert.rejects(hasty.history(ROOM), UnavailableError);

  const nowhere = `Endpoint=http://127.0.0.1:${await freePort()};AccessKey=a`;
  await assert.rejects(
    new Hub("chat", nowhere, { retrySeconds: 0.3 }).publish(ROOM, { text: "" }),
    UnavailableError,
  );

  for (const status of [302, 403]) {
    proxy.answers = () => status;
    await assert.rejects(behindProxy().cancelStream(ROOM, "a"), {
      code: "NotAGateway",
      status,
    });
  }
  // A proxy's refusal says nothing about the attempt before it.
  const statuses = [502, 403];
  proxy.answers = () => statuses.shift() ?? 403;
  await assert.rejects(
    behindProxy().publish(ROOM, { text: "" }),
    OutcomeUnknownError,
  );
});

test("a publish takes effect once if a proxy replaces its response with a 404", async (t) => {
  const { hub } = await setUp(t);
  t.mock.method(console, "warn", () => {});
  const { fetch } = globalThis;
  const replace = async (...request) => {
    await fetch(...request);
    return Response.json({ code: "NOT_FOUND" }, { status: 404 });
  };
  t.mock.method(globalThis, "fetch", replace, { times: 1 });
  await hub.publish(ROOM, { text: "once" });
  assert.deepEqual(await dataIn(hub, ROOM), ["once"]);
});

test("somebody else's success is no acknowledgement", async (t) => {
  const { hub, proxy, behindProxy } = await setUp(t);
  const warn = t.mock.method(console, "warn", () => {});
  const statuses = [200, 202, 204];
  proxy.answers = () => statuses.shift();
  await behindProxy().publish(ROOM, { text: "once" });
  assert.deepEqual(await dataIn(hub, ROOM), ["once"]);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /200, which is not a gateway/);
});

test("the option cache is left out only where the runtime refuses it", async (t) => {
  const { gateway } = await setUp(t);
  const newHub = () =>
    new Hub("chat", gateway.connectionString, { retrySeconds: 0 });
  const fetch = t.mock.method(globalThis, "fetch");
  const modes = () => fetch.mock.calls.map((call) => call.arguments[1].cache);
  await newHub().publish(ROOM, { json: 1 });

  // Like workerd with a compatibility date before 2024-11-11. tests/clients/runtimes has the real one.
  const { Request } = globalThis;
  t.after(() => (globalThis.Request = Request));
  globalThis.Request = class extends Request {
    constructor(url, options) {
      if (options.cache) throw new Error("'cache' is not implemented");
      super(url, options);
    }
  };
  const hub = newHub();
  await hub.publish(ROOM, { json: 2 });
  assert.deepEqual(modes(), ["no-store", undefined]);
  assert.deepEqual(await dataIn(hub, ROOM), [1, 2]);
});

test("a request that the runtime will never send fails at once, with the runtime's error", async (t) => {
  const fetch = t.mock.method(globalThis, "fetch");
  // The Fetch standard blocks this port, and these methods.
  const hub = new Hub("chat", "Endpoint=http://127.0.0.1:6000;AccessKey=a");
  for (const method of ["TRACE", "NOT A METHOD"])
    await assert.rejects(hub.request(method, ":send"), TypeError);
  assert.equal(fetch.mock.callCount(), 0);
  await assert.rejects(hub.publish(ROOM, { text: "" }), TypeError);
  assert.equal(fetch.mock.callCount(), 1);
});

test("a certificate that is not trusted leaves no doubt", async (t) => {
  const gateway = await Gateway.start(t, { secured: true });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 0 });
  await assert.rejects(hub.publish(ROOM, { text: "" }), {
    name: "UnavailableError",
    message: /certificate/,
  });
});

test("in Bun, which repeats a DELETE by itself, a refused connection leaves that in doubt", async (t) => {
  // tests/clients/runtimes has the real one.
  t.mock.method(globalThis, "fetch", async () => {
    throw Object.assign(new TypeError("refused"), { code: "ECONNREFUSED" });
  });
  const hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a", {
    retrySeconds: 0,
  });
  await assert.rejects(hub.request("DELETE", "a"), OutcomeUnknownError);
  await assert.rejects(hub.request("POST", "a"), UnavailableError);
});

test("by default, a call is retried for 10 seconds", async (t) => {
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const steps = [9_999, 1];
  const fetch = t.mock.method(globalThis, "fetch", async () => {
    now += steps.shift();
    return new Response("", { status: 429 });
  });
  const hub = new Hub("chat", "Endpoint=http://gateway;AccessKey=a");
  await assert.rejects(hub.publish(ROOM, { text: "" }), UnavailableError);
  assert.equal(fetch.mock.callCount(), 2);
});

test("a response that never comes is not awaited for ever", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  proxy.loses = () => proxy.requests.length === 1 && new Promise(() => {});
  const publishing = behindProxy({ retrySeconds: 0 }).publish(ROOM, {
    text: "once",
  });
  await assert.rejects(publishing, {
    name: "OutcomeUnknownError",
    message: /no response in time.*5 minutes.*message_id_window_seconds/,
  });
  await until("the request", () => proxy.requests.length > 0);
  assert.deepEqual(await dataIn(hub, ROOM), ["once"]);
});

test("a hub warns when retries begin, at most every 30 seconds", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const warn = t.mock.method(console, "warn", () => {});
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const hub = behindProxy();
  await hub.publish(ROOM, { text: "" });
  assert.equal(warn.mock.callCount(), 0);
  for (const [time, warnings] of [
    [0, 1],
    [29_999, 1],
    [30_000, 2],
  ]) {
    now = time;
    const statuses = [503, 503];
    proxy.answers = () => statuses.shift();
    await hub.publish(ROOM, { text: "" });
    assert.equal(warn.mock.callCount(), warnings);
  }
  assert.match(warn.mock.calls[0].arguments[0], /127\.0\.0\.1.*status 503/);
});

test("the errors for an ArrayBuffer and for accents in metadata say what is allowed", async (t) => {
  const { gateway, hub } = await setUp(t);
  for (const sender of [hub, await connect(t, gateway)]) {
    const binary = new ArrayBuffer(1);
    await assert.rejects(sender.publish(ROOM, { binary }), /Uint8Array/);
    for (const metadata of [{ name: "Zoë" }, { clé: "a" }]) {
      const publishing = sender.publish(ROOM, { text: "" }, { metadata });
      await assert.rejects(publishing, /ASCII/);
    }
  }
});

test("a signal ends a call before, during and between its attempts", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  const patient = behindProxy({ retrySeconds: Infinity });
  const reason = new Error("enough");
  const publish = (signal) =>
    assert.rejects(
      patient.publish(ROOM, { text: "" }, { signal }),
      (error) => error === reason,
    );
  await publish(AbortSignal.abort(reason));
  assert.deepEqual(await dataIn(hub, ROOM), []);

  const during = new AbortController();
  proxy.loses = () => new Promise(() => during.abort(reason));
  await publish(during.signal);

  const between = new AbortController();
  t.mock.method(globalThis, "fetch", async () => {
    setTimeout(() => between.abort(reason), 50);
    return new Response("", {
      status: 503,
      headers: { "retry-after": "86400" },
    });
  });
  await publish(between.signal);
});

test("a retry that the gateway may have forgotten is not executed", async (t) => {
  const { hub } = await setUp(t);
  const recent = { requestId: "a", firstSent: new Date() };
  await hub.transaction(messagesOf(["recent"]), recent);
  await hub.transaction(messagesOf(["recent"]), recent);
  const old = { requestId: "b", firstSent: new Date(Date.now() - 360_000) };
  await assert.rejects(
    hub.transaction(messagesOf(["old"]), old),
    OutcomeUnknownError,
  );
  assert.deepEqual(await dataIn(hub, ROOM), ["recent"]);
});

test("deliveriesPerSecond holds back a job until null removes it, which NaN does not", async (t) => {
  const { gateway, hub } = await setUp(t);
  const update = (deliveriesPerSecond) =>
    hub.updateSubscription("jobs", { deliveriesPerSecond });
  const { rest } = subscriptionsOf(gateway);
  const pull = () => rest("POST", "jobs/:pull?waitSeconds=1");
  await hub.putSubscription("jobs", [ROOM], { deliveriesPerSecond: 0.00001 });
  await hub.publish(ROOM, { json: 1 });
  await assert.rejects(update(NaN), TypeError);
  assert.deepEqual((await pull()).value, []);
  const { deliveriesPerSecond, stalled } = await hub.getSubscription("jobs");
  assert.deepEqual([deliveriesPerSecond, stalled], [0.00001, false]);

  assert.equal((await update(null)).deliveriesPerSecond, undefined);
  await until("the job", async () => (await pull()).value.length === 1);
});

test("a full backlog makes a publish wait, and close waits for that", async (t) => {
  const { proxy, hub, behindProxy } = await setUp(t);
  await hub.putSubscription("jobs", [ROOM], { backlogMax: 1 });
  await hub.publish(ROOM, { json: 1 });
  proxy.answers = () => 429;
  // On a stalled machine, the only attempt may get no response in time.
  await until("a refusal", () =>
    behindProxy({ retrySeconds: 0 })
      .publish(ROOM, { text: "refused" })
      .catch((error) => error instanceof UnavailableError),
  );

  proxy.answers = () => undefined;
  proxy.loses = async () =>
    void (await hub.updateSubscription("jobs", { backlogMax: null }));
  const waiting = behindProxy();
  void waiting.publish(ROOM, { json: 2 });
  await waiting.close();
  assert.ok(proxy.requests.length >= 2);
  assert.deepEqual(await dataIn(hub, ROOM), [1, 2]);
});

test("history scrolls back across the gateway's pages", async (t) => {
  const { hub } = await setUp(t);
  const all = numbers(1_200);
  for (let start = 0; start < all.length; start += 100) {
    await hub.transaction(messagesOf(all.slice(start, start + 100)));
  }
  const dataOf = (messages) => messages.map(({ data }) => data);
  const newest = await hub.history(ROOM, { last: 1_100, before: null });
  assert.deepEqual(Object.keys(newest).sort(), [
    "before",
    "end",
    "first",
    "value",
  ]);
  assert.deepEqual(dataOf(newest.value), all.slice(100));
  const older = await hub.history(ROOM, { last: 500, before: newest.before });
  assert.deepEqual(
    [dataOf(older.value), older.before],
    [all.slice(0, 100), undefined],
  );

  await hub.publish(ROOM, { text: "later" });
  assert.deepEqual(dataOf(await toArray(hub.historyAfter(ROOM, newest.end))), [
    "later",
  ]);
  assert.deepEqual(await dataIn(hub, ROOM), [...all, "later"]);
  await assert.rejects(toArray(hub.historyAfter(ROOM, "0123456789abcdef.1")), {
    code: "Compacted",
    position: newest.first,
  });
  await assert.rejects(hub.history("elsewhere"), { code: "NotFound" });
});

test("subscriptions are managed although responses are lost", async (t) => {
  const { gateway, proxy, behindProxy } = await setUp(t);
  proxy.loseEveryOther("PUT", "PATCH", ":deleteSubscription", "GET");
  const hub = behindProxy();
  const settings = {
    start: "new",
    ackWaitSeconds: 700,
    backoffSeconds: [1, 2],
  };
  const created = await hub.putSubscription("jobs", ["jobs.*"], settings);
  assert.deepEqual(
    [created.ackWaitSeconds, created.backoffSeconds],
    [700, [1, 2]],
  );
  const changed = await hub.updateSubscription("jobs", { deliveriesMax: 3 });
  assert.deepEqual([changed.ackWaitSeconds, changed.deliveriesMax], [700, 3]);

  await hub.transaction(messagesOf(numbers(2), "jobs.dead"));
  for await (const job of (await connect(t, gateway)).subscribe("jobs")) {
    await job.deadLetter();
    if (job.data.json === 2) break;
  }
  const [{ key }] = await toArray(hub.subscriptionMessages("jobs", "dead"));
  assert.deepEqual(
    [await hub.replay("jobs", [key]), await hub.replay("jobs")],
    [1, 1],
  );

  await hub.transaction(messagesOf(numbers(102).slice(2), "jobs.a"));
  const waiting = await toArray(hub.subscriptionMessages("jobs", "waiting"));
  assert.deepEqual(
    waiting.map(({ data }) => data),
    numbers(102),
  );
  assert.equal(await hub.purge("jobs", "waiting", { group: "jobs.b" }), 0);
  await assert.rejects(hub.purge("jobs", "dead", { group: "jobs.a" }), /group/);
  await assert.rejects(
    hub.purge("jobs", "waiting", { group: undefined }),
    TypeError,
  );
  assert.equal(await hub.purge("jobs", "waiting"), 102);
  assert.deepEqual(
    (await hub.listSubscriptions()).map(({ name }) => name),
    ["jobs"],
  );
  assert.equal((await hub.request("get", "/audit")).published, 102);
  await hub.deleteSubscription("jobs");
  await assert.rejects(hub.getSubscription("jobs"), { code: "NotFound" });
});

test("a purge with keys drops only those dead letters", async (t) => {
  const { gateway, behindProxy } = await setUp(t);
  const hub = behindProxy();
  await hub.putSubscription("keyed", ["keyed"], { start: "new" });
  await hub.transaction(messagesOf(numbers(2), "keyed"));
  for await (const job of (await connect(t, gateway)).subscribe("keyed")) {
    await job.deadLetter();
    if (job.data.json === 2) break;
  }
  const dead = () => toArray(hub.subscriptionMessages("keyed", "dead"));
  const [first, second] = await dead();
  await assert.rejects(
    hub.purge("keyed", "dead", { keys: undefined }),
    TypeError,
  );
  assert.equal(await hub.purge("keyed", "dead", { keys: [] }), 0);
  assert.equal(await hub.purge("keyed", "dead", { keys: [first.key] }), 1);
  const left = (await dead()).map(({ key, data }) => [key, data]);
  assert.deepEqual(left, [[second.key, 2]]);
});

test("a worker's start keeps a pause, and fails if it disagrees about the order", async (t) => {
  const { hub } = await setUp(t);
  const start = (settings) => hub.putSubscription("jobs", ["jobs"], settings);
  const settings = { ordered: true, delaySeconds: 600 };
  await start(settings);
  await hub.updateSubscription("jobs", { paused: true });
  const { paused, ordered, delaySeconds } = await start(settings);
  assert.deepEqual([paused, ordered, delaySeconds], [true, true, 600]);
  await assert.rejects(start({ ordered: false }), { code: "Conflict" });
  assert.equal((await start({ ...settings, paused: false })).paused, false);
});

test("concurrent workers keep each group's order through failures, releases and a stop", async (t) => {
  const { gateway, hub } = await setUp(t);
  await hub.putSubscription("jobs", ["jobs.*"], {
    ordered: true,
    ackWaitSeconds: 3_600,
    backoffSeconds: [0],
  });
  const runs = { "jobs.a": [], "jobs.b": [], "jobs.c": [] };
  for (const group of Object.keys(runs)) {
    await hub.transaction(messagesOf(numbers(4), group));
  }

  // It takes one job of each group, begins one, and releases the others as it stops.
  const leaving = await connect(t, gateway);
  for await (const job of leaving.subscribe("jobs", { credit: 10 })) {
    await until(
      "a lease of each group",
      async () => (await hub.getSubscription("jobs")).leased === 3,
    );
    await job.release({ delaySeconds: 0 });
    break;
  }

  async function handle(job) {
    const seen = runs[job.group];
    const number = job.data.json;
    const isRepeat = seen.includes(number);
    seen.push(number);
    await until("all groups at once", () =>
      Object.values(runs).every(({ length }) => length > 0),
    );
    if (isRepeat) return;
    if (number === 1) throw new Error("the first attempt fails");
    if (number === 3) await job.release({ delaySeconds: 0 });
  }
  const stop = new AbortController();
  const options = { concurrency: 8, signal: stop.signal };
  const clients = [await connect(t, gateway), await connect(t, gateway)];
  const workers = clients.map((client) => client.work("jobs", handle, options));
  await until(
    "all jobs",
    async () => (await hub.getSubscription("jobs")).completed === 12,
  );
  stop.abort();
  await Promise.all(workers);
  for (const seen of Object.values(runs)) {
    assert.deepEqual(seen, [1, 1, 2, 3, 3, 4]);
  }
});

test("bad arguments are errors", async (t) => {
  const { hub } = await setUp(t);
  const data = { json: 1 };
  for (const call of [
    () => new Hub("chat", { retry: 1 }),
    () => new Hub("chat", { retrySeconds: NaN }),
    () => hub.clientUrl({ roles: "webpubsub.sendToGroup" }),
    () => hub.clientUrl({ user: "" }),
    () => hub.clientUrl({ user: "." }),
    () => hub.clientUrl({ user: ".." }),
    () => hub.clientUrl({ user: "admin " }),
    () => hub.clientUrl({ user: " " }),
    () => hub.clientUrl({ userId: "ada" }),
    () => hub.clientUrl({ minutes: 0 }),
    () => new Hub("support-desk"),
    () => hub.putSubscription("jobs", "jobs"),
    () => hub.putSubscription("jobs", ["jobs"], { ack_wait_seconds: 1 }),
    () => hub.getSubscription("jobs", { typo: 1 }),
    () => hub.publish(ROOM, data, { noEcho: true }),
    () => hub.publish(ROOM, data, { metadata: { note: "a, b" } }),
    () => hub.publish(ROOM, data, { metadata: { userName: "a" } }),
    () =>
      hub.publish(ROOM, { protobuf: Uint8Array.of(10, 1, 97) }, { id: "a" }),
    () => hub.transaction([{ group: ROOM, json: 1 }]),
    () => hub.transaction(() => {}),
    () => hub.transaction(messagesOf([1]), { requestId: "a" }),
    () => hub.transaction(messagesOf([1]), { firstSent: new Date() }),
    () => hub.cancelStream(ROOM, ".."),
    () => hub.stream(ROOM, "text"),
    () => hub.historyAfter(ROOM, { last: 1 }),
    () => hub.request("GET", "audit", {}),
  ]) {
    await assert.rejects(async () => call(), TypeError, String(call));
  }
  for (const call of [
    () => hub.putSubscription("jobs", ["jobs"], { ackWaitSeconds: 0 }),
    () => hub.publish(ROOM, data, { id: "" }),
    () => hub.publish(ROOM, "text"),
    () => hub.publish(ROOM, { text: "a", lat: 1 }),
    () => hub.publish(ROOM, { json: NaN }),
    () => hub.publish(ROOM, { text: "x".repeat(2 ** 20 + 1) }),
  ]) {
    await assert.rejects(call, { code: "BadRequest" }, String(call));
  }
  assert.deepEqual(await dataIn(hub, ROOM), []);
});

test("neither an error nor the hub shows the key", async (t) => {
  const { gateway } = await setUp(t);
  const key = "a-wrong-key-".repeat(4);
  for (const [expected, text] of [
    ["Unauthorized", `Endpoint=${gateway.endpoint};AccessKey=${key}`],
    ["TypeError", `Endpoint=${gateway.endpoint},AccessKey=${key}`],
    ["TypeError", `Endpoint=http://me:${key}@host;AccessKey=${key}`],
    ["TypeError", `Endpoint=http://[${key};AccessKey=${key}`],
    ["TypeError", key],
  ]) {
    const hub = new Hub("chat", text, { retrySeconds: 240 });
    const error = await hub.history(ROOM).catch((error) => error);
    assert.equal(error.code ?? error.name, expected);
    assert.ok(!inspect([error, hub], { depth: null }).includes(key));
  }
});
