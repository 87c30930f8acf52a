/** The admin API of real gateways: authentication, responses, and closing a connection. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import http from "node:http";
import { test } from "node:test";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { binary } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { ADMIN_KEY, AdminGateway, HOSTILE, publish } from "../support/admin.js";
import { Daemon, run } from "../support/programs.js";
import {
  Worker,
  createWithPages,
  subscriptionCommand,
} from "../support/subscriptions.js";

const bearer = (key) => ({ authorization: `Bearer ${key}` });

test("the API accepts only the admin key in its header, and only on the admin listener", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: 'allowed_origins = ["*"]\nlog = "trace"',
  });
  const ada = await gateway.client("ada");
  const one = `hubs/chat/connections/${ada.id}`;
  const wrong = [
    {},
    { cookie: `admin_key=${ADMIN_KEY}` },
    ...[ACCESS_KEY, ADMIN_KEY.slice(0, -1), `${ADMIN_KEY}x`].map(bearer),
  ];
  const jobs = "hubs/chat/subscriptions/jobs";
  const ofSubscriptions = [
    [`${jobs}/messages`],
    [jobs, "PATCH"],
    [`${jobs}/:replay`, "POST"],
    [`${jobs}/:purge`, "POST"],
  ];
  for (const [operation, method] of [
    ["overview"],
    ["connections"],
    ["groups"],
    ["ended-sessions"],
    ["refusals"],
    [one],
    [one, "DELETE"],
    [one, "OPTIONS"],
    ["hubs/chat/users/ada/:revokeTokens", "POST"],
    ...ofSubscriptions,
  ]) {
    for (const headers of wrong) {
      const response = await gateway.ask(
        `${operation}?access_token=${ADMIN_KEY}`,
        { method, headers: { ...headers, origin: "http://other.example" } },
      );
      assert.deepEqual(
        [response.status, response.headers.get("access-control-allow-origin")],
        [401, null],
        operation,
      );
    }
    assert.equal(
      (
        await gateway.ask(operation, {
          method,
          headers: { ...bearer(ADMIN_KEY), "sec-fetch-site": "same-site" },
        })
      ).status,
      403,
    );
  }
  assert.equal((await gateway.get(one)).state, "connected");
  for (const [operation, method, code] of [
    ["hubs/chat/connections/%ff", "GET", "Error.Connection.NotExisted"],
    ["overview", "POST", "Error.NotFound"],
  ]) {
    assert.equal(
      (await (await gateway.ask(operation, { method })).json()).code,
      code,
    );
  }
  assert.equal(
    (
      await fetch(`${gateway.endpoint}/admin/api/overview`, {
        headers: bearer(ADMIN_KEY),
      })
    ).status,
    404,
  );
  assert.equal((await fetch(`${gateway.admin}/api/health`)).status, 200);
  await gateway.daemon.stop();
  assert.equal(
    gateway.daemon.lines.filter((line) =>
      /was called with a wrong key peer=127.0.0.1/.test(line),
    ).length,
    1,
  );
  assert.doesNotMatch(gateway.daemon.lines.join("\n"), /0123456789abcde/);
});

test("a new key in its file replaces the old one without a restart", async (t) => {
  const gateway = await AdminGateway.start(t);
  const shortest = "k".repeat(32);
  await writeFile(gateway.keyFile, shortest);
  gateway.daemon.child.kill("SIGHUP");
  await until(
    "the new key",
    async () =>
      (await gateway.ask("overview", { headers: bearer(shortest) })).ok,
  );
  assert.equal((await gateway.ask("overview")).status, 401);
});

test("an ineffective admin key is refused at startup", async () => {
  const serve = [
    "serve",
    "--store",
    "memory",
    "--listen",
    "127.0.0.1:0",
    "--access-key",
    ACCESS_KEY,
    "--admin-key",
  ];
  for (const [args, said] of [
    [
      [...serve, "k".repeat(31), "--admin-listen", "127.0.0.1:0"],
      /at least 32/,
    ],
    [
      [...serve, ACCESS_KEY, "--admin-listen", "127.0.0.1:0"],
      /same as an access key/,
    ],
    [[...serve, ADMIN_KEY], /admin_listen is not/],
    [["dev", "--store", "memory", "--admin-listen", "0.0.0.0:0"], /loopback/],
  ]) {
    const { code, stderr } = await run(binary("oncewire"), args, {
      check: false,
    });
    assert.equal(code, 2);
    assert.match(stderr, said);
  }
});

test("dev needs no key, refuses DNS rebinding, and keeps its port after a kill", async (t) => {
  const dev = new Daemon(t, binary("oncewire"), [
    "dev",
    "--listen",
    "127.0.0.1:0",
    "--store",
    "memory",
  ]);
  const [, page] = await dev.says(/^admin page: +(\S+)/);
  const status = (host) =>
    new Promise((resolve, reject) => {
      http
        .get(
          `${page}api/overview`,
          { headers: { host }, agent: false },
          (response) => resolve(response.resume().statusCode),
        )
        .on("error", reject);
    });
  assert.deepEqual(
    await Promise.all(
      ["localhost:1", "127.0.0.1", "localhost.example.com"].map(status),
    ),
    [200, 200, 403],
  );
  process.kill(Number((await dev.says(/kill -9 (\d+)/))[1]), "SIGKILL");
  await dev.until(
    "the next process",
    () =>
      dev.lines.filter((line) => /listening for health checks/.test(line))
        .length === 2,
  );
  assert.equal(await status("localhost"), 200);
});

test("the API shows hubs, connections, groups, outboxes, throughput and ended sessions", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: "outbox_messages_max = 10\nsession_retention_seconds = 3600",
  });
  const [ada, zoe] = [
    await gateway.client("Ada L", ["lobby"]),
    await gateway.client("zoe", ["lobby", HOSTILE]),
  ];
  await gateway.client("x".repeat(257), [], "other");
  await publish(ada, HOSTILE, 4);
  await zoe.lose();
  await until(
    "zoe to be disconnected",
    async () =>
      (await gateway.get(`hubs/chat/connections/${zoe.id}`)).state ===
      "disconnected",
  );
  const users = async (query) =>
    (await gateway.get(`connections?${new URLSearchParams(query)}`)).rows.map(
      (row) => row.user,
    );
  assert.deepEqual(await users({}), ["Ada L", `${"x".repeat(256)}…`, "zoe"]);
  assert.deepEqual(await users({ hub: "Chat" }), ["Ada L", "zoe"]);
  assert.deepEqual(await users({ search: "DA l" }), ["Ada L"]);
  assert.deepEqual(await users({ search: zoe.id }), ["zoe"]);
  assert.deepEqual(await users({ group: HOSTILE }), ["zoe"]);
  assert.deepEqual(await users({ hub: "unknown" }), []);
  const slowest = {
    hub: "chat",
    id: zoe.id,
    user: "zoe",
    subprotocol: zoe.offer[0],
    state: "disconnected",
    node: null,
    groups: 2,
  };
  const rows = [
    { ...slowest, outboxMessages: 4, outboxBytes: 20, outboxPercent: 40 },
  ];
  assert.deepEqual(await gateway.get("connections?order=outbox&limit=1"), {
    total: 3,
    isComplete: true,
    rows,
  });
  assert.deepEqual(
    (await gateway.get("groups")).rows.map(({ name, members }) => [
      name,
      members,
    ]),
    [
      ["lobby", 2],
      [HOSTILE, 1],
    ],
  );
  assert.deepEqual(
    (await gateway.get("overview")).hubs.rows.map(({ name, sessions }) => [
      name,
      sessions,
    ]),
    [
      ["chat", 2],
      ["other", 1],
    ],
  );
  for (const query of [
    "connections?limit=501",
    "connections?order=x",
    "groups?order=user",
    "ended-sessions?reason=x",
    "ended-sessions?hub=-",
  ]) {
    assert.equal((await gateway.ask(query)).status, 400, query);
  }

  await publish(ada, HOSTILE, 7);
  const end = await until(
    "zoe's end",
    async () => (await gateway.get("ended-sessions")).rows[0],
  );
  assert.deepEqual([end.id, end.reason], [zoe.id, "outbox_full"]);
  await until("throughput", async () => {
    await publish(ada, "nobody", 5);
    const { current, hubs } = await gateway.get("overview");
    return (
      current.inPerSecond > 0 &&
      current.outPerSecond === 0 &&
      hubs.rows[0].current.inPerSecond > 0 &&
      hubs.rows[1].current.inPerSecond === 0
    );
  });
});

test("any gateway knows that a member on another one is away", async (t) => {
  const toml = `session_retention_seconds = 3600
    hubs.chat.presence = [{ groups = "fleet" }]`;
  const [one, two] = await AdminGateway.cluster(t, ["one", "two"], toml);
  const kiosk = await two.client("kiosk", ["fleet"]);
  await kiosk.lose();
  const row = await until("the kiosk to be away", async () => {
    const { rows } = await one.get("connections");
    return rows.find(({ state }) => state === "away");
  });
  assert.equal(row.node, "two");
  assert.equal(row.lastHeardAt, undefined);
});

test("any gateway shows the whole cluster, and can close a connection on another gateway", async (t) => {
  const [one, two] = await AdminGateway.cluster(t, ["one", "two"]);
  const ada = await two.client("ada", ["lobby"]);
  await until("the other gateway's figures", async () => {
    await publish(ada, "lobby");
    const { current, nodes } = await one.get("overview");
    return (
      current.sockets === 1 &&
      current.outPerSecond > 0 &&
      nodes[0].current.sockets === 0 &&
      nodes[1]?.current.inPerSecond > 0
    );
  });
  const seen = await until(
    "its session",
    async () => (await one.get("connections")).rows[0],
  );
  assert.deepEqual([seen.id, seen.state, seen.node], [ada.id, "remote", "two"]);

  const close = async () =>
    (await one.ask(`hubs/chat/connections/${ada.id}`, { method: "DELETE" }))
      .status;
  assert.deepEqual(
    [await close(), await close(), await ada.closed()],
    [204, 404, 1000],
  );
  assert.match(ada.of("system").at(-1).message, /Closed by an operator/);
  await two.daemon.stop("SIGKILL");
  await until(
    "it to be unresponsive",
    async () => (await one.get("overview")).nodes[1].health === "unresponsive",
  );
});

test("a command that can't use the admin API says how to fix the problem", async (t) => {
  const [gateway, off] = [
    await AdminGateway.start(t),
    await AdminGateway.start(t, { key: null }),
  ];
  for (const [url, key, code, said] of [
    [`${gateway.admin}/admin/`, ADMIN_KEY, 0, /^$/],
    [gateway.admin, "", 2, /set ONCEWIRE_ADMIN_KEY/],
    [gateway.admin, "{file:/nowhere}", 2, /\/nowhere/],
    [gateway.endpoint, ADMIN_KEY, 1, /address of admin_listen/],
    [off.admin, ADMIN_KEY, 1, /Set admin_key/],
    ["http://127.0.0.1:1", ADMIN_KEY, 1, /Start the gateway/],
  ]) {
    const args = ["rules", "apply", "--dry-run", "--url", url];
    const ended = await run(binary("oncewire"), args, {
      env: { ONCEWIRE_ADMIN_KEY: key },
      check: false,
    });
    assert.match(ended.stderr, said);
    assert.equal(ended.code, code, url);
  }
});

test("a subscription's messages are listed in part, and only a valid JSON request changes them", async (t) => {
  const gateway = await AdminGateway.start(t);
  const jobs = "hubs/chat/subscriptions/jobs";
  await subscriptionCommand(
    gateway,
    "create",
    "jobs",
    "--group",
    "jobs",
    "--ack-wait-seconds",
    "600",
  );
  const ada = await gateway.client("ada");
  ada.send({
    type: "sendToGroup",
    group: "jobs",
    dataType: "text",
    data: "x".repeat(5000),
    metadata: { secret: "s" },
  });
  await publish(ada, "jobs", 2);
  const worker = await Worker.connect(t, gateway, "jobs");
  await worker.settleNext("deadLetter");
  const { delivery } = await until(
    "the next lease",
    () => worker.client.of("message")[1],
  );
  assert.deepEqual(
    (await gateway.get(`${jobs}/messages?state=dead`)).value.map(
      ({ data, metadata }) => [data, metadata],
    ),
    [[`${"x".repeat(1024)}…`, undefined]],
  );
  const leased = JSON.stringify(
    await gateway.get(`${jobs}/messages?state=leased`),
  );
  assert.ok(
    leased.includes(delivery.id.replace(/\.\d+$/, "")) &&
      !leased.includes(delivery.id),
    "the key is shown, but not the id that settles it",
  );

  const asForm = {
    authorization: `Bearer ${ADMIN_KEY}`,
    "content-type": "text/plain",
  };
  for (const [operation, request, status] of [
    [`${jobs}/:replay`, { method: "POST", json: {}, headers: asForm }, 400],
    [
      `${jobs}/:purge?state=dead`,
      { method: "POST", json: {}, headers: asForm },
      400,
    ],
    [`${jobs}/:replay`, { method: "POST", json: { keys: null } }, 400],
    [`${jobs}/:replay`, { method: "POST", json: { key: "1.2.3" } }, 400],
    [`${jobs}/:purge?state=dead`, { method: "POST" }, 400],
    [`${jobs}/:purge?state=all`, { method: "POST", json: {} }, 400],
    [jobs, { method: "PATCH", json: { deliveriesMax: 0 } }, 400],
    [`${jobs}/messages?state=dead&offset=x`, {}, 400],
    [`${jobs}/messages?state=dead&continuationToken=x`, {}, 400],
    [`${jobs}x/:replay`, { method: "POST", json: {} }, 404],
    [`${jobs}x`, { method: "PATCH", json: {} }, 404],
    // The admin key allows no other operation of the REST API.
    [`${jobs}x`, { method: "PUT", json: { groups: ["jobs"] } }, 404],
    [`${jobs}/:deleteSubscription`, { method: "POST", json: {} }, 404],
    [`${jobs}/:pull`, { method: "POST", json: {} }, 404],
    [
      `${jobs}/:settle`,
      { method: "POST", json: { delivery: delivery.id, outcome: "complete" } },
      404,
    ],
    ["hubs/chat/:send", { method: "POST", json: {} }, 404],
  ]) {
    assert.equal(
      (await gateway.ask(operation, request)).status,
      status,
      `${operation} ${JSON.stringify(request.json)}`,
    );
  }
  const { waiting, leased: leasedCount, dead } = await gateway.get(jobs);
  assert.deepEqual([waiting, leasedCount, dead], [1, 1, 1]);
});

test("log verify reads the pages of a running cluster", async (t) => {
  const [gateway] = await AdminGateway.cluster(
    t,
    ["a"],
    "hubs.chat.log_retention_seconds = 3600",
  );
  await publish(await gateway.client("ada"), "jobs", 3);
  await createWithPages(gateway, "jobs", "jobs");
  const { stdout } = await run(binary("oncewire"), [
    "log",
    "verify",
    "--config",
    gateway.config,
  ]);
  assert.match(stdout, /^hub chat: .*: ok$/m);
});
