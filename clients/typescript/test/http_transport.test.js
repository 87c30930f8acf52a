/** Long polling, and the fallback to it where WebSockets are blocked. */
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";

import { OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Application, reply } from "../../../tests/tools/js/application.js";
import { Firewall } from "../../../tests/tools/js/firewall.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { noise } from "./support/latest_values.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  next,
  numbers,
  PROTOCOLS,
  publishAll,
  subscriptionsOf,
  until,
  urlOf,
  within,
} from "./support/scene.js";

/** The client's waits are multiples of this. */
const QUICK = { responseTimeoutMs: 1_000 };
/** With this, a slow machine causes no reconnect, and no check times out. */
const PATIENT = { responseTimeoutMs: 600_000 };
const HTTP = { ...PATIENT, transport: "http" };

const OPEN = /^POST .*oncewire_http=open/;
const SEND = /^POST .*oncewire_http=send/;
const CHECK = /^GET .*awps_connection_id=check/;
const HEAD = /^HEAD /;

const hubOf = ({ connectionString }) =>
  new Hub("chat", connectionString, { retrySeconds: 240 });

const failures = (client, count) =>
  until("failed attempts", () => client.events.disconnected.length >= count);

/** Publishes to a group of the client's own, and checks what comes back. */
async function assertEchoes(client, group, count = 3) {
  const handle = client.group(group)[Symbol.asyncIterator]();
  await publishAll(client, group, numbers(count));
  for (const number of numbers(count)) {
    assert.equal((await next(handle)).data.json, number);
  }
}

async function startWithHandler(t, toml) {
  const application = await Application.start("chat");
  const gateway = await Gateway.start(t, {
    toml: `${toml}\n${application.toml("chat")}`,
  }).finally(() => t.after(() => application.stop()));
  return { application, gateway };
}

test("over HTTP", async (t) => {
  const toml = `deltas = true\nmetrics = true\n${CONFIG}`;
  const { application, gateway } = await startWithHandler(t, toml);
  const hub = hubOf(gateway);
  const firewall = await Firewall.start(t, gateway, "refuse");

  for (const protocol of PROTOCOLS) {
    await t.test(`messages of each size arrive in ${protocol}`, async (t) => {
      const client = await connect(t, firewall, { ...HTTP, protocol });
      assert.equal(client.transport, "http");
      await client.join(protocol);
      const messages = collect(client);
      // The frames around these cross both limits of RFC 6455's lengths.
      const lengths = [
        ...numbers(130),
        ...numbers(40).map((step) => 65_400 + 4 * step),
        700_000,
      ];
      const texts = lengths.map((length) =>
        randomBytes(length).toString("hex").slice(0, length),
      );
      await Promise.all(
        texts.map((text) => client.publish(protocol, { text })),
      );
      await until("the messages", () => messages.length === texts.length);
      assert.ok(messages.every(({ data }, at) => data.text === texts[at]));
      assert.deepEqual(client.events.disconnected, []);
    });
  }

  await t.test("a burst shares requests, which name no secret", async (t) => {
    const firewall = await Firewall.start(t, gateway, "refuse");
    const client = await connect(t, firewall, HTTP);
    await publishAll(client, "burst", numbers(100));
    assert.ok(firewall.seen(SEND).length < 10);
    const [open, ...others] = firewall.requests;
    assert.match(`${open.method} ${open.url}`, OPEN);
    for (const { url, headers } of others) {
      assert.match(url, /^\/client\/hubs\/chat\?oncewire_http=(poll|send)$/);
      assert.equal(headers["content-type"], undefined);
    }
  });

  await t.test("cuts lose and repeat nothing", async (t) => {
    const client = await connect(t, firewall, HTTP);
    client.on("frame", ({ frame, repeat }) => {
      if (!repeat && frame.sequenceId % 50 === 0 && frame.data) firewall.cut();
    });
    await assertEchoes(client, "cuts", 200);
    await failures(client, 1);
    assert.deepEqual(client.events.sessionLost, []);
  });

  await t.test("a token is refreshed, and replaced if revoked", async (t) => {
    let roles = [];
    const getUrl = () =>
      hub.clientUrl({ user: "ada", roles, endpoint: firewall.endpoint });
    const client = await connect(t, firewall, { ...HTTP, getUrl });
    await assert.rejects(client.join("staff"), { code: "Forbidden" });
    roles = ["webpubsub.joinLeaveGroup"];
    await within("the refresh", client.refreshToken());
    await client.join("staff");
    roles = [];
    await hub.revokeTokens("ada");
    await until("the loss of the group", () =>
      client.frames("system").some(({ groups, event }, at) => {
        return at > 1 && event === "renewed" && !groups?.length;
      }),
    );
    assert.deepEqual(client.events.sessionLost, []);
  });

  await t.test("a lost session continues from history", async (t) => {
    const client = await connect(t, firewall, HTTP);
    await client.join("kept.lost");
    const messages = collect(client);
    await hub.closeConnection(client.connectionId);
    await publishAll(client, "kept.lost", numbers(3));
    await until("the messages", () => messages.length === 3);
    assert.equal(client.events.sessionLost.length, 1);
    await hub.publish("kept.other", { text: "a" });
    const rewound = client.group("kept.other", { rewind: 5 });
    assert.equal((await next(rewound[Symbol.asyncIterator]())).data.text, "a");
  });

  await t.test("presence shows a member until it closes", async (t) => {
    const watcher = await connect(t, firewall, HTTP);
    const member = await connect(t, firewall, HTTP);
    await watcher.join("room.a");
    let count;
    await watcher.watch("room.a", ({ members }) => (count = members.length));
    await member.join("room.a");
    await until("the member", () => count === 2);
    await member.close();
    await until("the end of its session", () => count === 1);
  });

  await t.test("streams, invoke and workers work", async (t) => {
    const client = await connect(t, firewall, HTTP);
    const streams = client.group("story").streams();
    await client.stream("story", ["one ", "two"]);
    let stream;
    while (stream?.status !== "complete") stream = await next(streams);
    assert.equal(stream.text, "one two");

    application.answer("chat", "user", reply("7", "text"));
    const { data } = await client.invoke("quote", { text: "A" });
    assert.deepEqual(data, { text: "7" });

    const queues = subscriptionsOf(gateway);
    const queue = await queues.create();
    await publishAll(client, queue, [1, 2]);
    const jobs = client.subscribe(queue)[Symbol.asyncIterator]();
    for (const number of [1, 2]) {
      const job = await next(jobs);
      assert.equal(job.data.json, number);
      await job.complete();
    }
  });

  await t.test("latest values arrive as deltas", async (t) => {
    const client = await connect(t, firewall, HTTP);
    await client.join("board");
    const binary = noise("board", 20_000);
    for (const number of numbers(4)) {
      binary[0] = number;
      await hub.publish("board", { binary }, { latest: true });
      const { data } = await next(client.messages());
      assert.ok(binary.equals(data.binary));
    }
    const metrics = await (await fetch(`${gateway.endpoint}/metrics`)).text();
    assert.match(metrics, /^oncewire_deltas_computed_total [1-9]/m);
  });

  await t.test("a hub in the query stays in each request", async (t) => {
    const firewall = await Firewall.start(t, gateway, "refuse");
    const getUrl = async () =>
      (await urlOf(firewall)).replace("/hubs/chat?", "/?hub=chat&");
    await assertEchoes(await connect(t, firewall, { ...HTTP, getUrl }), "hub");
    assert.equal(firewall.seen(/hub=chat/).length, firewall.requests.length);
  });

  await t.test("a failed send does not hide the close frame", async (t) => {
    const firewall = await Firewall.start(t, gateway, "refuse");
    const client = await connect(t, firewall, HTTP);
    const polled = Promise.withResolvers();
    const refused = Promise.withResolvers();
    firewall.onAnswer = ({ url }, status) => {
      if (status === 410) setTimeout(refused.resolve, 50);
      if (!url.endsWith("poll")) return undefined;
      polled.resolve();
      return refused.promise;
    };
    const [{ connectionId }] = client.events.connected;
    await hub.closeConnection(connectionId);
    await within("the poll's answer", polled.promise);
    client.publish("late", { text: "late" }).catch(() => {});
    await failures(client, 1);
    assert.notEqual(client.events.disconnected[0].code, 1006);
  });

  await t.test("the gateway's refusal has its status and text", async (t) => {
    const getUrl = async () => `${await urlOf(firewall)}x`;
    await assert.rejects(clientOf(t, firewall, { ...HTTP, getUrl }).start(), {
      name: "HandshakeError",
      status: 401,
      message: /HTTP status 401: \w/,
    });
  });
});

test("an idle client on HTTP answers the gateway's pings", async (t) => {
  const toml = "websocket_ping_seconds = 1";
  const firewall = await Firewall.start(t, await Gateway.start(t, { toml }));
  const client = await connect(t, firewall, HTTP);
  await until("pongs", () => firewall.seen(SEND).length >= 2);
  assert.deepEqual(client.frames("ping"), []);
});

test("the fallback", { concurrency: true }, async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const runs = [];
  const run = (name, upgrades, body) =>
    runs.push(
      t.test(name, async (t) =>
        body(t, await Firewall.start(t, gateway, upgrades)),
      ),
    );

  for (const upgrades of ["strip", "refuse", "hang", "silent"]) {
    run(`follows "${upgrades}"`, upgrades, async (t, firewall) => {
      const client = await connect(t, firewall, QUICK);
      assert.equal(client.transport, "http");
      await assertEchoes(client, upgrades);
      assert.deepEqual(client.events.error, []);
    });
  }

  for (const upgrades of ["strip", "hang"]) {
    run(`outlasts a 502 after "${upgrades}"`, upgrades, async (t, firewall) => {
      firewall.failingPosts = upgrades === "strip" ? 3 : 1;
      const options =
        upgrades === "strip" ? PATIENT : { responseTimeoutMs: 2_000 };
      const client = await connect(t, firewall, options);
      assert.deepEqual([client.transport, client.events.error], ["http", []]);
      if (upgrades === "hang") assert.deepEqual(client.events.disconnected, []);
    });
  }

  run("does not wait for a hang to report a 401", "hang", async (t, via) => {
    const getUrl = async () => `${await urlOf(via)}x`;
    const client = clientOf(t, via, { responseTimeoutMs: 2_000, getUrl });
    await assert.rejects(client.start(), { status: 401 });
    assert.equal(via.seen(OPEN).length, 1);
  });

  run("also serves a token refresh", "pass", async (t, firewall) => {
    const client = await connect(t, firewall, { responseTimeoutMs: 2_000 });
    firewall.upgrades = "hang";
    await within("the refresh", client.refreshToken());
    assert.deepEqual([client.transport, client.events.error], ["http", []]);
  });

  run("keeps the session", "pass", async (t, firewall) => {
    const client = await connect(t, firewall, PATIENT);
    assert.deepEqual(firewall.seen(HEAD), []);
    firewall.upgrades = "strip";
    firewall.cut();
    await assertEchoes(client, "kept");
    assert.equal(client.transport, "http");
    assert.deepEqual(client.events.sessionLost, []);
  });

  run("checks with the hub, and no token", "strip", async (t, firewall) => {
    const url = await urlOf(firewall);
    const getUrl = () => url.replace("/hubs/chat?", "/?hub=chat&");
    await connect(t, firewall, { ...PATIENT, getUrl });
    const urls = new Set(firewall.seen(CHECK).map(({ url }) => url));
    assert.deepEqual([...urls], ["/client/?hub=chat&awps_connection_id=check"]);
  });

  run("is not for one dead backend", "refuse", async (t, firewall) => {
    firewall.upgrades = ({ url }) => {
      const isSecond = firewall.seen(CHECK).length === 2;
      return isSecond && url.includes("=check") ? "pass" : "refuse";
    };
    const client = clientOf(t, firewall, PATIENT);
    const started = client.start();
    await until("two checks", () => firewall.seen(CHECK).length === 2);
    const before = client.events.disconnected.length;
    await failures(client, before + 2);
    firewall.upgrades = "pass";
    await within("the start", started);
    assert.deepEqual(firewall.seen(OPEN), []);
  });

  run("ends without a gap or repeat", "refuse", async (t, firewall) => {
    const client = await connect(t, firewall, QUICK);
    const { connectionId } = client;
    await client.join("return");
    const messages = collect(client);
    firewall.upgrades = "pass";
    let count = 0;
    const publish = () => publishAll(client, "return", [++count]);
    await until("WebSockets", async () => {
      await publish();
      return client.transport === "websocket";
    });
    await publish();
    await until("the messages", () => messages.at(-1).data.json === count);
    assert.deepEqual(
      messages.map(({ data }) => data.json),
      numbers(count),
    );
    assert.equal(client.connectionId, connectionId);
    assert.deepEqual([client.events.error, client.events.gap], [[], []]);
  });

  run("stays if only the check passes", "refuse", async (t, firewall) => {
    const client = await connect(t, firewall, QUICK);
    firewall.upgrades = ({ url }) =>
      url.includes("=check") ? "pass" : "refuse";
    const resume = /^GET .*awps_reconnection_token/;
    await until("a return", () => firewall.seen(resume).length > 0);
    await assertEchoes(client, "stays");
    assert.deepEqual([client.transport, client.events.error], ["http", []]);
  });

  run("lets a slow WebSocket win", "pass", async (t) => {
    const { application, gateway } = await startWithHandler(t, CONFIG);
    const slow = await Firewall.start(t, gateway, ({ url }) =>
      url.includes("=check") ? "hang" : "pass",
    );
    // The WebSocket's call of the webhook lasts until that of HTTP has begun.
    const hasEnded = Promise.withResolvers();
    application.answer("chat", "connect", async () => {
      if (application.of("chat", "connect").length > 1) await hasEnded.promise;
      await application.seen("chat", 2, "connect");
      return {};
    });
    const client = await connect(t, slow, { responseTimeoutMs: 2_000 });
    assert.equal(client.transport, "websocket");
    await assertEchoes(client, "slow");
    await client.close();
    hasEnded.resolve();
    await application.seen("chat", 2, "disconnected");
    assert.equal(application.of("chat", "connected").length, 1);
  });

  run("does not follow a 401", "pass", async (t, firewall) => {
    const getUrl = async () => `${await urlOf(firewall)}x`;
    const client = clientOf(t, firewall, { ...PATIENT, getUrl });
    await assert.rejects(client.start(), { status: 401 });
    assert.equal(firewall.requests.length, 1);
  });

  const stuck = [
    ["websocket", /is up, but a proxy blocks WebSockets \(HTTP status 400/],
    ["auto", /blocks WebSockets, and long polling fails .* older gateway/],
    ["http", /is up, but long polling fails .*\(HTTP status 405/],
  ];
  for (const [transport, message] of stuck) {
    run(`"${transport}" names the cause`, "strip", async (t, firewall) => {
      firewall.postStatus = 405;
      const client = clientOf(t, firewall, { ...PATIENT, transport });
      const error = await within(
        "the end",
        client.start().catch((one) => one),
      );
      assert.match(error.message, message);
      const texts = JSON.stringify([error.message, client.events.disconnected]);
      assert.doesNotMatch(texts, /_token/);
      assert.equal(firewall.seen(OPEN).length > 0, transport !== "websocket");
    });
  }

  run("gives one error, and keeps trying", "pass", async (t, firewall) => {
    const client = await connect(t, firewall, QUICK);
    Object.assign(firewall, { upgrades: "strip", postStatus: 405 });
    firewall.cut();
    await until("the error", () => client.events.error.length > 0);
    const heads = firewall.seen(HEAD).length;
    await until("diagnoses", () => firewall.seen(HEAD).length > heads + 2);
    firewall.upgrades = "pass";
    await assertEchoes(client, "one");
    assert.equal(client.events.error.length, 1);
  });

  await Promise.all(runs);
});

test("an outage causes no fallback, and few requests", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG, disk: true });
  const firewall = await Firewall.start(t, gateway);
  const client = await connect(t, firewall, PATIENT);
  await gateway.kill();
  await failures(client, 5);
  await gateway.launch();
  await assertEchoes(client, "outage");
  assert.equal(client.transport, "websocket");
  assert.equal(firewall.seen(/^(HEAD|POST) |=check/).length, 1);
});

test("an unknown transport is refused", () => {
  const options = { getUrl: () => "", transport: "sse" };
  assert.throws(() => new OncewireClient(options), /transport must be/);
});
