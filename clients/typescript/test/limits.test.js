/** Limits, and failures that a real gateway or disk can't be made to produce on demand. A scripted server plays the gateway. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import {
  memoryStore,
  OncewireClient,
  OutcomeUnknownError,
  OutstandingLimitError,
  RefusedError,
  SessionLostError,
} from "oncewire-client";
import { OutcomeUnknownError as ServerCopy } from "oncewire-client/server";
import { WebSocketServer } from "ws";

import { stopClock } from "./support/clock.js";
import { clientOf, collect, next, numbers, until } from "./support/scene.js";

/** A client of a server that greets, answers pings, and otherwise says only what the test tells it to. */
async function setUp(t, options) {
  const server = new WebSocketServer({ host: "127.0.0.1", port: 0 });
  await once(server, "listening");
  const peer = {
    frames: [],
    urls: [],
    /** Where the next session begins. One that is not above a place shows a rollback. */
    position: "e.0",
    say: (frame) => peer.socket.send(JSON.stringify(frame)),
    greetResume: () =>
      peer.say({ type: "system", event: "renewed", groups: ["g"], named: [] }),
  };
  peer.ack = (ackId, name) =>
    peer.say({ type: "ack", ackId, success: !name, error: name && { name } });
  peer.deliver = (sequenceId, data = "") =>
    peer.say({
      type: "message",
      sequenceId,
      group: "g",
      dataType: "text",
      data,
    });
  peer.endSession = () => {
    // This tombstone says nothing about the requests.
    peer.say({ type: "system", event: "ended", knownFrom: 2 ** 40 });
    peer.socket.close(1008);
  };
  peer.ackIds = () => peer.frames.flatMap(({ ackId }) => ackId ?? []);
  server.on("connection", (socket, { url }) => {
    peer.socket = socket.on("error", () => {});
    if (peer.refuses?.()) return socket.terminate();
    peer.urls.push(new URL(url, "ws://peer").searchParams);
    const isResume = url.includes("awps_");
    if (isResume) peer.greetResume();
    else
      peer.say({
        type: "system",
        event: "connected",
        connectionId: `c${peer.urls.length}`,
        reconnectionToken: "secret",
        position: peer.position,
      });
    socket.on("message", (text) => {
      const frame = JSON.parse(text);
      peer.frames.push(frame);
      if (frame.type === "ping") socket.send('{"type":"pong"}');
    });
  });
  const getUrl = () =>
    `ws://127.0.0.1:${server.address().port}/client/hubs/chat?access_token=secret&route=7`;
  const client = clientOf(t, undefined, {
    getUrl,
    responseTimeoutMs: 600_000,
    ...options,
  });
  t.after(() => server.close());
  await client.start();
  const publish = (text = "") => client.publish("g", { text }).catch(() => {});
  return { client, peer, publish, getUrl };
}

/** A store whose writes fail while `isFull` is set. */
function failingStore() {
  const inner = memoryStore();
  const store = {
    ...inner,
    write: (changes) =>
      store.isFull ? Promise.reject(new Error("full")) : inner.write(changes),
  };
  return store;
}

test("at maxOutstanding, publish waits and tryPublish fails", async (t) => {
  const { client, peer, publish } = await setUp(t, { maxOutstanding: 512 });
  numbers(511).forEach(() => publish());
  client.tryPublish("g", { text: "the last place" }).catch(() => {});
  await assert.rejects(
    client.tryPublish("g", { text: "" }),
    OutstandingLimitError,
  );
  void publish("waits");
  let hasCapacity = false;
  void client.capacity().then(() => (hasCapacity = true));
  await until("512 publishes", () => peer.frames.length === 512);
  peer.ack(1);
  await until("the waiting one", () => peer.frames.at(-1).data === "waits");
  assert.deepEqual([client.outstanding, hasCapacity], [512, false]);
  peer.ack(2);
  await until("capacity", () => hasCapacity);
  for (const maxOutstanding of [0, 513, 1.5])
    assert.throws(
      () => new OncewireClient({ getUrl() {}, maxOutstanding }),
      TypeError,
    );
});

test("AlreadyUsed is an unknown outcome, and the request is never sent again", async (t) => {
  const { client, peer, publish } = await setUp(t);
  const calls = [
    client.publish("g", { text: "plain" }),
    client.publish("h", { text: "value" }, { latest: true }),
    client.join("g"),
  ].map((call) => call.catch((error) => error));
  await until("the requests", () => peer.frames.length === 3);
  for (const ackId of peer.ackIds()) peer.ack(ackId, "AlreadyUsed");
  for (const error of await Promise.all(calls)) {
    assert.equal(error.code, "AlreadyUsed");
    assert.match(error.message, /5 minutes.*message_id_window_seconds/);
    const classes = [
      OutcomeUnknownError,
      ServerCopy,
      SessionLostError,
      RefusedError,
    ];
    assert.deepEqual(
      classes.map((type) => error instanceof type),
      [true, true, false, false],
    );
  }
  assert.ok(new SessionLostError() instanceof OutcomeUnknownError);
  peer.endSession();
  await until("a new session", () => client.events.connected.length === 2);
  void publish("last");
  await until("the last", () => peer.frames.at(-1).data === "last");
  assert.deepEqual(peer.ackIds(), [1, 2, 3, 4]);
});

test("AlreadyUsed for a transaction means that its input is done", async (t) => {
  const { client, peer } = await setUp(t, { acknowledge: "processed" });
  peer.deliver(1);
  const input = await next(client.messages());
  const committed = client.transaction((transaction) => {
    transaction.publish("out", { text: "" });
    transaction.processed(input);
  });
  await until("the transaction", () => peer.ackIds().length === 1);
  peer.ack(peer.ackIds()[0], "AlreadyUsed");
  assert.equal((await committed).duplicate, true);
});

test("requests without an ack id of the counter leave no gap in its ids", async (t) => {
  const { client, peer, publish } = await setUp(t, {
    acknowledge: "processed",
  });
  peer.deliver(1);
  const input = await next(client.messages());
  void publish();
  client.invoke("quote", { text: "" }).catch(() => {});
  client
    .transaction((transaction) => {
      transaction.publish("out", { text: "" });
      transaction.processed(input);
    })
    .catch(() => {});
  void publish();
  await until("the requests", () => peer.ackIds().length === 3);
  assert.deepEqual(peer.ackIds().sort(), [1, 2, 2 ** 52 + 1]);
});

test("values that are replaced before they are sent leave no gap in the ack ids", async (t) => {
  const { client, peer } = await setUp(t);
  const publish = (json) =>
    client.publish("g", { json }, { latest: true }).catch(() => {});
  void publish(0);
  for (const count of [1, 2, 3]) {
    await until("the value", () => peer.ackIds().length === count);
    numbers(5).forEach(publish);
    peer.ack(peer.ackIds().at(-1));
  }
  await until("the last value", () => peer.ackIds().length === 4);
  assert.deepEqual(peer.ackIds(), [1, 2, 3, 4]);
});

test("a refused value keeps its time to live, and holds up only publishes", async (t) => {
  const { client, peer, publish } = await setUp(t);
  const options = { latest: true, ttlSeconds: 300 };
  for (const text of ["first", "second"])
    client.publish("g", { text }, options).catch(() => {});
  void publish("plain");
  client.leave("other").catch(() => {});
  await until("the first", () => peer.frames.length === 1);
  const later = Date.now() + 100_000;
  t.mock.method(Date, "now", () => later);
  peer.ack(1, "TooManyRequests");
  await until("the retry", () => peer.frames.length === 3);
  const { ageSeconds } = peer.frames[2];
  assert.ok(ageSeconds >= 100);
  assert.deepEqual(peer.frames[2], { ...peer.frames[0], ageSeconds });
  peer.ack(1);
  await until("the second", () => peer.frames.length === 4);
  peer.ack(2);
  await until("the plain one", () => peer.frames.length === 5);
  assert.deepEqual(peer.ackIds(), [1, 4, 1, 2, 3]);
  assert.ok(peer.frames[3].ageSeconds >= 100);
});

test("a value that replaces another takes its turn in a full queue", async (t) => {
  const { client, peer } = await setUp(t, { maxOutstanding: 2 });
  const latest = (method, text) =>
    client[method]("g", { text }, { latest: true }).catch(({ name }) => name);
  void latest("publish", "first");
  const replaced = [latest("publish", "second")];
  client.publish("other", { text: "plain" }).catch(() => {});
  replaced.push(latest("tryPublish", "third"));
  void latest("publish", "fourth");
  for (const { dropped } of await Promise.all(replaced)) assert.ok(dropped);
  await until("the first", () => peer.frames.length === 1);
  peer.ack(1);
  await until("the others", () => peer.frames.length === 3);
  assert.deepEqual(
    peer.frames.map(({ data }) => data),
    ["first", "fourth", "plain"],
  );
});

test("outstanding requests may have 2 MiB", async (t) => {
  const { client, publish } = await setUp(t);
  const overhead = JSON.stringify({
    type: "sendToGroup",
    group: "g",
    dataType: "text",
    data: "",
    ackId: Number.MAX_SAFE_INTEGER,
  }).length;
  const text = (bytes) => "x".repeat(bytes - overhead);
  for (const bytes of [1024 * 1024, 1024 * 1024 - 500])
    void publish(text(bytes));
  await assert.rejects(
    client.tryPublish("g", { text: text(501) }),
    OutstandingLimitError,
  );
  void publish(text(500));
  assert.equal(client.outstanding, 3);
});

for (const name of ["InternalServerError", "TooManyRequests"]) {
  test(`requests that get ${name} are sent again in order, under the same ack ids`, async (t) => {
    const { peer, publish } = await setUp(t);
    numbers(4).forEach(() => publish());
    await until("the publishes", () => peer.frames.length === 4);
    // One write, so that the refusals arrive together.
    peer.socket._socket.cork();
    for (const ackId of [4, 2, 1]) peer.ack(ackId, name);
    peer.socket._socket.uncork();
    await until("the retries", () => peer.frames.length === 7);
    assert.deepEqual(peer.ackIds(), [1, 2, 3, 4, 1, 2, 4]);
  });
}

test("a new publish waits behind a refused one, however late the retry is", async (t) => {
  const { client, peer, publish } = await setUp(t);
  void publish();
  await until("the publish", () => peer.frames.length === 1);
  client.on(
    "frame",
    ({ frame }) => frame.type === "ack" && queueMicrotask(publish),
  );
  peer.ack(1, "TooManyRequests");
  await until("both", () => peer.frames.length === 3);
  assert.deepEqual(peer.ackIds(), [1, 1, 2]);
});

test("nothing is sent or acknowledged before it is stored", async (t) => {
  const store = failingStore();
  const { client, peer, publish } = await setUp(t, { store });
  const messages = collect(client);
  store.isFull = true;
  peer.deliver(1);
  void publish();
  await until(
    "failed writes",
    () => messages.length === 1 && client.events.error.length >= 3,
  );
  peer.socket.terminate();
  await until("the resume", () => client.events.connected.length === 2);
  assert.deepEqual(
    [peer.frames, client.events.error[0].name],
    [[], "StoreError"],
  );
  const { oncewire_client, ...opening } = Object.fromEntries(peer.urls[0]);
  assert.match(oncewire_client, /^[\da-f]{32}$/);
  assert.deepEqual(opening, {
    access_token: "secret",
    route: "7",
    oncewire_delta: "1",
  });
  const resume = {
    oncewire_delta: "1",
    route: "7",
    awps_connection_id: "c1",
    awps_reconnection_token: "secret",
    oncewire_token: "secret",
    oncewire_removals: "0",
  };
  assert.deepEqual(Object.fromEntries(peer.urls[1]), {
    ...resume,
    oncewire_sequence: "0",
    oncewire_received: "1",
  });
  store.isFull = false;
  await until("the publish and the ack", () => peer.frames.length === 2);
  assert.doesNotMatch(JSON.stringify(client.events), /secret/);
});

test("a gateway that is slow to acknowledge, as under a rate limit, is not left", async (t) => {
  const { client, peer, publish } = await setUp(t, { responseTimeoutMs: 200 });
  for (const number of numbers(10)) void publish(`${number}`);
  // The client pings once in each timeout, so the last ack takes ten of them.
  const pings = () => peer.frames.filter(({ type }) => type === "ping").length;
  for (const ackId of numbers(10)) {
    await until("the next ping", () => pings() >= ackId);
    peer.ack(ackId);
  }
  const reasons = client.events.disconnected.map(({ reason }) => reason);
  assert.doesNotMatch(reasons.join(), /did not acknowledge/);
});

test("a gateway that answers pings but no publish is left, unless it waits for an event handler", async (t) => {
  const { client, peer, publish } = await setUp(t, { responseTimeoutMs: 200 });
  const hasLeft = () =>
    client.events.disconnected.some(({ reason }) =>
      /did not acknowledge/.test(reason),
    );
  client.sendEvent("slow", { text: "" }).catch(() => {});
  void publish();
  await until(
    "more pings than fit into the time for an ack",
    () => peer.frames.filter(({ type }) => type === "ping").length > 8,
  );
  assert.ok(!hasLeft());
  await until("the event's ack", () => {
    peer.ack(1);
    return client.outstanding === 1;
  });
  await until("the redial", hasLeft);
});

test("a resume that gets no renewed is given up, without a ping", async (t) => {
  const { client, peer } = await setUp(t, { responseTimeoutMs: 100 });
  const { greetResume } = peer;
  const frames = [];
  peer.greetResume = () => {
    peer.greetResume = greetResume;
    peer.socket.on("message", (text) => frames.push(String(text)));
  };
  peer.socket.terminate();
  await until("the resume", () => client.events.connected.length > 1);
  const reasons = client.events.disconnected.map(({ reason }) => reason);
  assert.match(reasons.join(), /did not accept/);
  assert.deepEqual(frames, []);
});

test("backlog is reported at half an outbox, and a lost session's messages are dropped only at a whole one", async (t) => {
  const { client, peer } = await setUp(t);
  const loseSession = async (sessions) => {
    peer.endSession();
    await until(
      "the next session",
      () => client.events.connected.length === sessions,
    );
  };
  for (const id of numbers(29_999)) peer.deliver(id);
  await loseSession(2);
  assert.deepEqual(
    [
      client.events.backlog.map(({ messages }) => messages),
      client.events.sessionLost[0].dropped,
    ],
    [[15_000], 0],
  );
  peer.deliver(1);
  await loseSession(3);
  assert.equal(client.events.sessionLost[1].dropped, 30_000);
  peer.deliver(1, "new");
  assert.equal((await next(client.messages())).data.text, "new");
});

test("a malformed frame, a failing listener and a failing getUrl cost no message", async (t) => {
  const { client, peer } = await setUp(t);
  client.on("frame", () => assert.fail("a bug in the application"));
  peer.socket.send("{");
  await until("the resume", () => client.events.connected.length === 2);
  peer.say({ type: "fromTheFuture" });
  peer.deliver(1, "arrives");
  assert.equal((await next(client.messages())).data.text, "arrives");

  const other = clientOf(t, undefined, {
    getUrl: () => Promise.reject(new Error("the application's server is down")),
  });
  const started = assert.rejects(other.start(), { name: "ClosedError" });
  await until("a second attempt", () => other.events.error.length > 1);
  await Promise.all([other.close(), started]);
});

test("a getUrl that hangs is an error, with and without a stored session", async (t) => {
  const store = memoryStore();
  await (await setUp(t, { store })).client.suspend();
  for (const options of [{}, { store }]) {
    const client = clientOf(t, undefined, {
      getUrl: () => new Promise(() => {}),
      responseTimeoutMs: 20,
      ...options,
    });
    client.start().catch(() => {});
    await until("the error", () =>
      client.events.error[0]?.message.startsWith("getUrl did not answer"),
    );
  }
});

test("a resume goes on without a getUrl that hangs", async (t) => {
  const { getUrl, peer } = await setUp(t);
  const advance = stopClock(t);
  let failures;
  function hangsOnResume() {
    if (!client.connectionId) return getUrl();
    failures ??= client.events.disconnected.length;
    return new Promise(() => {});
  }
  const client = clientOf(t, undefined, {
    getUrl: hangsOnResume,
    responseTimeoutMs: 1_000,
  });
  await client.start();
  peer.refuses = () => failures === undefined;
  client.on("disconnected", () => advance(10));
  peer.socket.terminate();
  await until("the resume", () => failures && client.status === "connected");
  assert.equal(client.events.disconnected.length, failures);
});

test("getUrl can return a response, with text or a JSON string, and an error status is retried", async (t) => {
  const url = (await setUp(t)).getUrl();
  for (const good of [new Response(`${url}\n`), Response.json(url)]) {
    const responses = [
      new Response("<h1>Bad Gateway</h1>", { status: 502 }),
      good,
    ];
    const client = clientOf(t, undefined, {
      getUrl: async () => responses.shift(),
    });
    await client.start();
    assert.match(client.events.error[0].message, /^getUrl.*502$/);
  }
});

test("mistakes that no retry can cure are reported at once", async (t) => {
  for (const url of [
    undefined,
    "Endpoint=http://gateway;AccessKey=secret",
    "ws://[?access_token=secret",
  ]) {
    await assert.rejects(
      clientOf(t, undefined, { getUrl: () => url }).start(),
      { name: "TypeError", message: /^getUrl must(?!.*secret)/ },
    );
  }
  for (const sequenceId of [7, "7"]) {
    await assert.rejects(
      setUp(t, { acknowledge: "processed", watermark: () => sequenceId }),
      { name: "TypeError", message: /^watermark must/ },
    );
  }
  assert.throws(() => clientOf(t).on("group-message", () => {}), {
    name: "TypeError",
    message: /messages\(\)/,
  });
});

test("a start that can't connect says so once", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  let attempts = 0;
  const client = new OncewireClient({
    getUrl: () => (
      attempts++,
      "ws://127.0.0.1:1/client/hubs/chat?access_token=secret"
    ),
  });
  t.after(() => client.close());
  client.start().catch(() => {});
  await until("a third attempt", () => attempts >= 3);
  assert.equal(warn.mock.callCount(), 1);
  assert.match(warn.mock.calls[0].arguments[0], /keeps trying(?!.*secret)/);
});

test("an iteration that is ended while it waits takes no message and no job", async (t) => {
  const { client, peer } = await setUp(t);
  const [messages, jobs] = [
    client.messages(),
    client.subscribe("tasks")[Symbol.asyncIterator](),
  ];
  const waiting = [messages.next(), jobs.next()];
  const ended = [messages.return(), jobs.return()];
  peer.deliver(1, "first");
  peer.deliver(2, "second");
  assert.equal((await next(client.messages())).data.text, "first");
  await until("the unsubscribe", () =>
    peer.frames.some(({ type }) => type === "unsubscribe"),
  );
  for (const ackId of peer.ackIds()) peer.ack(ackId);
  assert.deepEqual(
    await Promise.all([...waiting, ...ended]),
    Array(4).fill({ value: undefined, done: true }),
  );
});

/** Acknowledges the next join, and returns it. */
async function acceptJoin(peer, fields) {
  const unanswered = () =>
    peer.frames.find(
      ({ type, isAnswered }) => type === "joinGroup" && !isAnswered,
    );
  await until("the join", unanswered);
  const join = Object.assign(unanswered(), { isAnswered: true });
  peer.say({
    type: "ack",
    ackId: join.ackId,
    success: true,
    position: "e.5",
    rewound: 0,
    rewoundAfter: 0,
    complete: true,
    ...fields,
  });
  return join;
}

test("a rejoin keeps the metadata, and continues after the last part of the last message", async (t) => {
  const { client, peer } = await setUp(t);
  const deliver = (sequenceId, revision, part) =>
    peer.say({
      type: "message",
      sequenceId,
      group: "g",
      dataType: "text",
      data: "",
      revision,
      part,
    });
  await Promise.all([
    client.join("g", { metadata: { name: "Ann" } }),
    acceptJoin(peer),
  ]);
  const messages = collect(client);
  deliver(1, 7);
  peer.position = "e.10";
  for (const [expected, revision, part] of [
    ["e.7.0~e.7", 7, 2],
    ["e.7.2~e.11", 7, 2],
    ["e.7.2~e.11", 12, undefined],
  ]) {
    peer.endSession();
    const { rewind, metadata } = await acceptJoin(peer, {
      position: "e.11",
      rewound: 2,
    });
    assert.deepEqual([rewind, metadata], [expected, { name: "Ann" }]);
    deliver(1, revision, part);
  }
  await until("the last message", () => messages.at(-1)?.revision === 12);
  assert.deepEqual(
    messages.map(({ position }) => position),
    ["e.7.0", "e.7.2", "e.12.0"],
  );
});

test("a member gets each message once and in order, wherever the rejoin's ack arrives", async (t) => {
  // Revisions 8 and 9 arrive live, and then the rewind.
  const revisions = [8, 9, 7, 8, 9, 10];
  for (const ackIndex of revisions.keys()) {
    const { client, peer } = await setUp(t);
    await Promise.all([client.join("g"), acceptJoin(peer)]);
    const messages = collect(client);
    peer.position = "e.7";
    peer.endSession();
    await until("the rejoin", () => peer.ackIds().length === 2);
    // The gateway sends a rewind ahead of its ack only after a resume.
    if (ackIndex > 2) {
      peer.socket.terminate();
      await until("the rejoin's copy", () => peer.ackIds().length === 3);
    }
    for (const [index, revision] of revisions.entries()) {
      if (index === ackIndex)
        await acceptJoin(peer, {
          position: "e.9",
          rewound: 3,
          rewoundAfter: 2,
        });
      peer.say({
        type: "message",
        sequenceId: index + 1,
        group: "g",
        dataType: "text",
        data: "",
        revision,
      });
    }
    if (ackIndex > 2) {
      // The client has dropped a part of the rewind, and so asks for it again.
      await until("another rejoin", () => peer.ackIds().length === 4);
      const fields = { position: "e.11", rewound: 4, rewoundAfter: 6 };
      peer.say({
        type: "ack",
        ackId: peer.ackIds()[3],
        success: true,
        complete: true,
        ...fields,
      });
      for (const [index, revision] of [7, 8, 9, 10].entries()) {
        peer.say({
          type: "message",
          sequenceId: index + 7,
          group: "g",
          dataType: "text",
          data: "",
          revision,
        });
      }
    }
    await until("the last message", () => messages.at(-1)?.revision === 10);
    assert.deepEqual(
      messages.map(({ revision }) => revision),
      [7, 8, 9, 10],
    );
    assert.deepEqual(client.events.gap, []);
    await client.close();
  }
});

test("presence follows a member's metadata, and whether it is away", async (t) => {
  const { client, peer } = await setUp(t);
  const states = [];
  const watching = client.watch("g", ({ members: [{ metadata, away }] }) =>
    states.push([metadata.name, away]),
  );
  await acceptJoin(peer);
  peer.ack(peer.ackIds()[0]);
  await watching;
  const member = { connectionId: "c", metadata: { name: "Ann" } };
  const changes = [
    { event: "present", members: [{ connectionId: "c" }] },
    { event: "updated", ...member },
    { event: "away", ...member, away: true },
    { event: "back", ...member },
  ];
  changes.forEach((change, at) =>
    peer.say({
      type: "message",
      sequenceId: at + 1,
      group: "g!presence",
      dataType: "json",
      data: { ...change, at },
    }),
  );
  await until("the changes", () => states.length === 4);
  assert.deepEqual(states, [
    [undefined, false],
    ["Ann", false],
    ["Ann", true],
    ["Ann", false],
  ]);
});

test("a restart between a rejoin and its rewind drops exactly the repeats", async (t) => {
  const store = memoryStore();
  const { client, peer, getUrl } = await setUp(t, { store });
  const deliver = (to, sequenceId, data, part) =>
    to.say({
      type: "message",
      sequenceId,
      group: "g",
      dataType: "text",
      data,
      revision: 2,
      part,
    });
  const acceptJoin = async (count, fields) => {
    await until("the join", () => peer.ackIds().length === count);
    peer.say({
      type: "ack",
      ackId: peer.ackIds().at(-1),
      success: true,
      complete: true,
      ...fields,
    });
  };
  await Promise.all([
    client.join("g"),
    acceptJoin(1, { position: "e.1", rewound: 0 }),
  ]);
  const before = collect(client);
  deliver(peer, 1, "expires", 0);
  deliver(peer, 2, "a", 1);
  await until("the messages", () => before.length === 2);
  peer.position = "e.8";
  peer.endSession();
  await acceptJoin(2, { position: "e.9", rewound: 3, rewoundAfter: 0 });
  await until("the rejoin", () => client.rejoined.length === 1);
  await client.suspend();

  const restarted = clientOf(t, undefined, { store, getUrl });
  await restarted.start();
  const messages = collect(restarted);
  ["a", "a", "b"].forEach((text, index) =>
    deliver(peer, index + 1, text, index + 1),
  );
  await until("the last message", () => messages.at(-1)?.data.text === "b");
  assert.deepEqual(
    messages.map(({ sequenceId }) => sequenceId),
    [2, 3],
  );
});

test("an unread handle holds 30,000 messages, and never holds up the session", async (t) => {
  const { client, peer } = await setUp(t);
  const handle = client.group("g");
  await acceptJoin(peer);
  const deliver = async (ids) => {
    for (const id of ids) peer.deliver(id);
    await until(
      "the sequence ack",
      () => peer.frames.at(-1).sequenceId === ids.at(-1),
    );
  };
  await deliver(numbers(30_000));
  assert.equal(handle.gaps, 0);
  await deliver([30_001]);
  assert.equal(handle.gaps, 1);
  assert.deepEqual(client.events.gap, [
    { group: handle.name, reason: "overflow" },
  ]);
  await assert.rejects(next(handle[Symbol.asyncIterator]()), {
    name: "MessagesDroppedError",
  });
});

for (const cause of ["a slow loop", "a store that fails", "a late join ack"]) {
  test(`behind ${cause}, the client holds 60,000 messages, and then resumes for the others`, async (t) => {
    const store = failingStore();
    const { client, peer } = await setUp(t, { store });
    store.isFull = cause === "a store that fails";
    if (cause !== "a slow loop") collect(client);
    if (cause === "a late join ack") {
      client.group("g", { rewind: 1 });
      await until("the join", () => peer.ackIds().length === 1);
      // Messages wait only for a join that was sent before.
      peer.socket.terminate();
      await until("the join's copy", () => peer.ackIds().length === 2);
    }
    const sockets = peer.urls.length;
    for (const id of numbers(60_002)) peer.deliver(id);
    await until("the pause", () =>
      client.events.error.some(({ message }) => message.includes("60,000")),
    );

    store.isFull = false;
    if (cause === "a slow loop") collect(client);
    if (cause === "a late join ack") await acceptJoin(peer);
    await until("the resume", () => peer.urls.length > sockets);
    assert.equal(peer.urls[sockets].get("oncewire_received"), "60000");
  });
}
