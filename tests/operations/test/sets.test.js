/**
 * Sets of gateways on one NATS server, with the samples of deploy/sets.
 */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import http from "node:http";
import net from "node:net";
import { createInterface } from "node:readline";
import { test } from "node:test";

import { Client, clientUrl, NO_RETRIES } from "../../tools/js/client.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { fetchRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { GatewayContainer, singleNats } from "../support/container.js";
import { defer, needs, run } from "../support/programs.js";
import { SampleProxy } from "../support/proxies.js";

const sample = (name) =>
  readFile(repositoryFile(`deploy/sets/${name}`), "utf8");
const SETS = await sample("sets.toml");
const TWO_COPIES = /a hub can't be started.*both store the hub/;

/** Starts NATS, and returns a function that starts a gateway of a set on it. */
async function startNats(t, settings = "", natsSettings = "") {
  const { nats, toml } = await singleNats(t, natsSettings);
  await nats.start().daemon.says(/Server is ready/);
  const start = async (set, hostname, sets = SETS) => {
    const gateway = await GatewayContainer.configured(
      t,
      `${toml}${settings}drain_seconds = 0\nnats_prefix = "${set}"\n${sets}`,
      { hostname },
    );
    await gateway.start().ready();
    return gateway;
  };
  return Object.assign(start, { nats });
}

/** Makes a request to the JetStream API about a stream, and returns the response. */
async function streamRequest(nats, operation, name, body = "") {
  const socket = net.connect(4222, nats.address);
  socket.write(
    `CONNECT {"verbose":false}\r\nSUB reply 1\r\nPUB $JS.API.STREAM.${operation}.${name} reply ${body.length}\r\n${body}\r\n`,
  );
  for await (const line of createInterface(socket)) {
    if (!line.startsWith("{")) continue;
    socket.destroy();
    const response = JSON.parse(line);
    assert.ifError(response.error);
    return response;
  }
  assert.fail(`no response about ${name}`);
}

const deleteStream = (nats, name) => streamRequest(nats, "DELETE", name);

const removeHub = (gateway, hub, ...flags) =>
  gateway.exec([
    gateway.command[0],
    "log",
    "remove",
    "--hub",
    hub,
    "--config",
    "/oncewire.toml",
    ...flags,
  ]);

const connect = (t, via, hub, options) =>
  Client.connect({ after: (cleanup) => defer(t, cleanup) }, via, {
    token: { hub, groups: ["room"] },
    ...NO_RETRIES,
    ...options,
  });

/** The hubs that a gateway's set stores. */
async function storedHubs(gateway) {
  const { stdout } = await gateway.exec([
    gateway.command[0],
    "log",
    "inspect",
    "--config",
    "/oncewire.toml",
  ]);
  return [...stdout.matchAll(/^hub (\S+):/gm)].map(([, hub]) => hub);
}

/** Returns the status of a WebSocket handshake, and the set that the response names. */
function upgrade(url) {
  const headers = {
    connection: "upgrade",
    upgrade: "websocket",
    "sec-websocket-version": 13,
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
  };
  headers["sec-websocket-protocol"] = "json.reliable.webpubsub.azure.v1";
  return new Promise((resolve, reject) => {
    const answered = ({ statusCode, headers, socket }) =>
      resolve([statusCode, headers["x-oncewire-set"]], socket.destroy());
    http
      .get(url.replace("ws:", "http:"), { headers, agent: false }, answered)
      .on("upgrade", answered)
      .on("error", reject);
  });
}

/** Asserts that a gateway refuses each kind of request for a hub, and names `set`. */
async function assertMisdirected(gateway, hub, set) {
  const url = await clientUrl(gateway.endpoint, { hub });
  assert.deepEqual(await upgrade(url), [421, set]);
  assert.deepEqual(
    await upgrade(`${url}&awps_connection_id=a&awps_reconnection_token=b`),
    [421, set],
  );
  for (const [method, path, json] of [
    ["POST", ":send", "lost?"],
    ["HEAD", "groups/room"],
    ["GET", "groups/room/connections"],
    ["GET", "groups/room/messages"],
    ["GET", "subscriptions"],
    ["PUT", "subscriptions/jobs", { groups: ["room"] }],
  ]) {
    const { status, headers } = await fetchRest(
      gateway,
      method,
      `${hub}/${path}`,
      { json },
    );
    const answer = [
      status,
      headers.get("x-oncewire-set"),
      headers.get("x-ms-error-code"),
    ];
    assert.deepEqual(
      answer,
      [421, set, "Error.Hub.OtherSet"],
      `${method} ${path}`,
    );
  }
}

test(
  "nginx brings every spelling of a hub to its one set, also for a resume",
  needs("nginx"),
  async (t) => {
    const proxy = await SampleProxy.create(
      t,
      "nginx",
      undefined,
      "sets/nginx.conf",
    );
    const start = await startNats(t, proxy.gatewayToml);
    const gateways = {};
    await Promise.all(
      ["ow-1", "games-1", "games-2"].map(
        async (name) =>
          (gateways[name] = await start(name.split("-")[0], name)),
      ),
    );
    proxy.text = proxy.text.replace(/server (\w+-\d)(:.*)/g, (_, name, rest) =>
      name in gateways ? `server ${gateways[name].address}${rest}` : "",
    );
    await proxy.start([]);

    const { origin, search } = new URL(
      await clientUrl(proxy.endpoint, { hub: "game_1", groups: ["room"] }),
    );
    const inQuery = (query) => `/client/${search}&${query}`;
    const direct = [
      `/client/hubs/game_1${search}`,
      `/client/hubs/GAME_1/${search}`,
      `/client/hubs/%67ame_1${search}`,
      inQuery("HUB=Game_1"),
    ];
    const misleading = [
      inQuery("hub=%67ame_1"),
      inQuery("hub=chat&hub=game_1"),
    ];
    const players = [];
    const wasRepeated = async () => / 421 : /.test(await proxy.log());
    for (const target of direct)
      players.push(await connect(t, proxy, "game_1", { url: origin + target }));
    const misdirected = async () =>
      (
        await (
          await fetch(`http://${gateways["ow-1"].address}:7081/metrics`)
        ).text()
      ).match(/upgrades_refused_total\{reason="other_set"\} (\d+)/)?.[1] ?? "0";
    assert.equal(await misdirected(), "0");
    for (const target of misleading)
      players.push(await connect(t, proxy, "game_1", { url: origin + target }));
    // The metrics are cached for a second.
    await until(
      "two misdirected handshakes",
      async () => (await misdirected()) === "2",
    );
    const chatter = await connect(t, proxy, "chat");

    const service = serviceOf(proxy, { hub: "Game_1" });
    await service
      .group("room")
      .sendToAll("from the server", { contentType: "text/plain" });
    // nginx resolves the dots, and so takes this for a request to the hub chat.
    await service.group("../../chat/x").addConnection(players[0].connectionId);
    await service
      .group("../../chat/x")
      .sendToAll("with a body", { contentType: "text/plain" });
    await until("a repeated request in nginx's log", wasRepeated);
    assert.deepEqual(await players[0].received("../../chat/x", 1), [
      "with a body",
    ]);

    for (const name of ["games-1", "games-2"]) {
      await gateways[name].restart();
      await players[0].sendUntilDone(
        "room",
        `after ${name}`,
        Number(name.at(-1)),
      );
    }
    await chatter.send("room", "in chat");
    for (const player of players) {
      assert.deepEqual(await player.received("room", 3), [
        "from the server",
        "after games-1",
        "after games-2",
      ]);
      assert.equal(player.disconnections, 0);
    }
    assert.deepEqual(await chatter.received("room", 1), ["in chat"]);
    assert.deepEqual(
      [
        await storedHubs(gateways["ow-1"]),
        await storedHubs(gateways["games-1"]),
      ],
      [["chat"], ["game_1"]],
    );
  },
);

test("a hub stays in the set that stores it, until it is removed there", async (t) => {
  const start = await startNats(t);
  const unaware = await start("ow", "ow-1", "");
  await connect(t, unaware, "game_old").then((client) => client.stop());
  await unaware.daemon.stop();
  const [ow, games] = await Promise.all([
    start("ow", "ow-1"),
    start("games", "games-1"),
  ]);

  await assertMisdirected(ow, "game_new", "games");
  await assertMisdirected(games, "chat", "ow");
  await assertMisdirected(games, "game_old", "ow");
  assert.deepEqual(
    await upgrade(await clientUrl(ow.endpoint, { hub: "game_old" })),
    [101, undefined],
  );
  assert.deepEqual(
    [await storedHubs(ow), await storedHubs(games)],
    [["game_old"], []],
  );

  await ow.daemon.stop();
  assert.match(
    (await removeHub(ow, "game_old")).stderr,
    /name the one to change with --nats-prefix/,
  );
  const removal = await removeHub(ow, "game_old", "--nats-prefix", "ow");
  assert.equal(removal.code, 0, removal.stderr);
  await ow.start().ready();
  await assertMisdirected(ow, "game_old", "games");
  await connect(t, games, "game_old");
  assert.deepEqual(
    [await storedHubs(ow), await storedHubs(games)],
    [[], ["game_old"]],
  );
});

test("sets whose lists disagree never both serve a hub", async (t) => {
  const start = await startNats(t);
  const claimsAll = SETS.replace('["*"]', "[]").replace('["game*"]', '["*"]');
  const [ow, games] = await Promise.all([
    start("ow", "ow-1"),
    start("games", "games-1", claimsAll),
  ]);
  // If they race, each creates a copy.
  for (const { daemon } of [ow, games]) daemon.log.allowError(TWO_COPIES);
  const statuses = (hub) =>
    Promise.all(
      [ow, games].map(
        async ({ endpoint }) =>
          (await upgrade(await clientUrl(endpoint, { hub })))[0],
      ),
    );
  for (const hub of ["a", "b", "c", "d", "e", "f"]) {
    for (const attempt of [await statuses(hub), await statuses(hub)]) {
      assert.notDeepEqual(attempt, [101, 101], hub);
      assert.ok(
        attempt.every((status) => [101, 421, 503].includes(status)),
        `${hub}: ${attempt}`,
      );
    }
  }
});

test("a hub that has lost its stream stays in its set, until it is removed there", async (t) => {
  const start = await startNats(t);
  const unaware = await start("ow", "ow-1", "");
  await connect(t, unaware, "game_old").then((client) => client.stop());
  await unaware.daemon.stop();
  await deleteStream(start.nats, "OW_H_game_old");
  const games = await start("games", "games-1");
  await assertMisdirected(games, "game_old", "ow");
  assert.equal(
    (await removeHub(games, "game_old", "--nats-prefix", "ow")).code,
    0,
  );
  await connect(t, games, "game_old");
});

test("a gateway without the list refuses the hubs of a set that lists it", async (t) => {
  const start = await startNats(t);
  const [unaware, games, independent] = await Promise.all([
    start("ow", "ow-1", ""),
    start("games", "games-1"),
    start("test", "test-1", ""),
  ]);
  await connect(t, games, "game");
  await assertMisdirected(unaware, "game", "games");
  await connect(t, independent, "game");
});

for (const order of [
  ["ow", "games"],
  ["games", "ow"],
]) {
  test(`a gateway without the list does not recreate a lost hub of a set that lists it (${order[0]} starts first)`, async (t) => {
    const start = await startNats(t);
    const gateways = {};
    for (const set of order)
      gateways[set] = await start(set, `${set}-1`, set === "ow" ? "" : SETS);
    await connect(t, gateways.games, "game").then((client) => client.stop());
    await gateways.games.daemon.stop();
    await deleteStream(start.nats, "GAMES_H_game");
    await assertMisdirected(gateways.ow, "game", "games");
    await connect(t, await start("test", "test-1", ""), "game");
  });
}

test("a hub that is older than its set's list is protected from a gateway without the list", async (t) => {
  const start = await startNats(t);
  const [ow, games] = await Promise.all([
    start("ow", "ow-1", ""),
    start("games", "games-1", ""),
  ]);
  await connect(t, games, "game");
  await start("games", "games-2").then((gateway) => gateway.daemon.stop());
  await assertMisdirected(ow, "game", "games");
  await connect(t, games, "game");
});

test("a gateway without the list knows the sets that another gateway of its set has listed", async (t) => {
  const start = await startNats(t);
  const [unaware, games] = await Promise.all([
    start("ow", "ow-1", ""),
    start("games", "games-1", ""),
    start("ow", "ow-2"),
  ]);
  await connect(t, games, "game");
  await assertMisdirected(unaware, "game", "games");
});

test("a gateway without the list refuses the hubs of a set whose key-value stream is deleted", async (t) => {
  const start = await startNats(t);
  const [unaware, games] = await Promise.all([
    start("ow", "ow-1", ""),
    start("games", "games-1"),
  ]);
  await connect(t, games, "game").then((client) => client.stop());
  await games.daemon.stop();
  await deleteStream(start.nats, "GAMES_KEYS");
  await assertMisdirected(unaware, "game", "games");
});

test("a set that replaces another in the list does not copy that one's hubs", async (t) => {
  const start = await startNats(t);
  const games = await start("games", "games-1");
  await connect(t, games, "game").then((client) => client.stop());
  const renamed = SETS.replace('"games"', '"play"');
  const [play] = await Promise.all([
    start("play", "play-1", renamed),
    start("ow", "ow-1", renamed),
  ]);
  await assertMisdirected(play, "game", "games");
  await games.daemon.stop();
  await deleteStream(start.nats, "GAMES_KEYS");
  await assertMisdirected(play, "game", "games");
});

test("a hub opens while an independent cluster's hub of the same name does not respond", async (t) => {
  const permissions =
    '{ publish: { deny: ["$JS.API.STREAM.INFO.TEST_H_chat"] } }';
  const start = await startNats(
    t,
    "",
    `authorization { users: [{ user: a, password: a, permissions: ${permissions} }] }\nno_auth_user: a\n`,
  );
  await streamRequest(
    start.nats,
    "CREATE",
    "TEST_H_chat",
    JSON.stringify({ name: "TEST_H_chat", subjects: ["test.log.chat.0"] }),
  );
  await connect(t, await start("ow", "ow-1", ""), "chat");
});

test("a cluster that was listed by mistake is independent again once the subject is removed", async (t) => {
  const start = await startNats(t);
  await streamRequest(
    start.nats,
    "CREATE",
    "TEST_H_chat",
    JSON.stringify({ name: "TEST_H_chat", subjects: ["test.log.chat.0"] }),
  );
  await start("ow", "ow-1", SETS.replace('"games"', '"test"')).then((gateway) =>
    gateway.daemon.stop(),
  );
  const ow = await start("ow", "ow-2", "");
  await assertMisdirected(ow, "chat", "test");
  const { config } = await streamRequest(start.nats, "INFO", "OW_KEYS");
  assert.deepEqual(config.subjects, ["ow.keys.>", "ow.sets.test"]);
  await streamRequest(
    start.nats,
    "UPDATE",
    "OW_KEYS",
    JSON.stringify({ ...config, subjects: ["ow.keys.>"] }),
  );
  await connect(t, ow, "chat");
});

test("two copies from before the clusters became sets are refused and reported", async (t) => {
  const start = await startNats(t);
  const [ow, unaware] = await Promise.all([
    start("ow", "ow-1", ""),
    start("games", "games-1", ""),
  ]);
  for (const { endpoint } of [unaware, ow])
    assert.equal(
      (await upgrade(await clientUrl(endpoint, { hub: "game" })))[0],
      101,
    );
  await unaware.daemon.stop();
  const games = await start("games", "games-1");
  games.daemon.log.allowError(TWO_COPIES);
  await games.daemon.says(/games and ow both store the hub game/);
  assert.equal(
    (await upgrade(await clientUrl(games.endpoint, { hub: "game" })))[0],
    503,
  );
  const status = await games.exec([
    games.command[0],
    "cluster",
    "status",
    "--config",
    "/oncewire.toml",
  ]);
  assert.match(status.stdout, /games and ow both store the hub game/);
});

test("a copy that was never used does not replace the lost copy of another set", async (t) => {
  const start = await startNats(t);
  const games = await start("games", "games-1");
  await connect(t, games, "game").then((client) => client.stop());
  await games.daemon.stop();
  // What a set leaves behind when it loses the race to create the hub.
  const { config } = await streamRequest(start.nats, "INFO", "GAMES_H_game");
  await streamRequest(
    start.nats,
    "CREATE",
    "OW_H_game",
    JSON.stringify(config).replace("GAMES_", "OW_").replaceAll("games.", "ow."),
  );
  await deleteStream(start.nats, "GAMES_H_game");
  const ow = await start("ow", "ow-1");
  assert.equal(
    (await upgrade(await clientUrl(ow.endpoint, { hub: "game" })))[0],
    503,
  );
  ow.daemon.log.allowError(TWO_COPIES);
  await ow.daemon.says(/ow and games both store the hub game/);
});

test(
  "the chart's gateways form the sets of the sample values",
  needs("helm"),
  async (t) => {
    const { nats } = await singleNats(t);
    await nats.start().daemon.says(/Server is ready/);
    const template = (prefix, input = "{}") =>
      run(
        "helm",
        [
          "template",
          repositoryFile("deploy/helm"),
          "-f",
          repositoryFile("deploy/sets/values.yaml"),
          "-f",
          "-",
          "--set",
          `nats.prefix=${prefix}`,
          "-s",
          "templates/configmap.yaml",
        ],
        { input },
      );
    await assert.rejects(template("other"), /set nats.prefix to one of/);
    for (const [set, hub, other] of [
      ["ow", "game", "games"],
      ["games", "chat", "ow"],
    ]) {
      const { stdout } = await template(
        set,
        JSON.stringify({
          nats: {
            urls: [`nats://${nats.address}:4222`],
            monitorUrls: [],
            allowUncheckedSync: true,
          },
          config: "nats_replicas = 1",
        }),
      );
      const toml = stdout
        .split("oncewire.toml: |\n")[1]
        .replace(/^ *\w+_key = .*/gm, "");
      const gateway = await GatewayContainer.configured(t, toml, {
        hostname: `${set}-0`,
      });
      await gateway.start().ready();
      await assertMisdirected(gateway, hub, other);
      await gateway.daemon.stop("SIGKILL");
    }
  },
);
