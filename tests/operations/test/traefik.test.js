/**
 * While a container is replaced, Traefik has no route to it, and responds with 404. Our clients take that for an outage.
 * The command line stands for the Rust client. The Python client has its own test.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { rename, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import path from "node:path";
import { test } from "node:test";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { binary } from "../../tools/js/processes.js";
import { hangTimeoutMs, until } from "../../tools/js/waiting.js";
import {
  Daemon,
  needs,
  ownAddress,
  run,
  temporaryFolder,
} from "../support/programs.js";

const PORT = 7080;
const HISTORY = '[[hubs.chat.history]]\ngroups = "room"\nmessages_max = 10';
const NO_ROUTE = /status 404, which is not a gateway's/;
/** No call may give up because the machine is slow. */
const PATIENCE_SECONDS = hangTimeoutMs(240_000) / 1_000;

/** Starts a Traefik that has no route to `gateway` until `addRoute` is called. */
async function startTraefik(t, gateway) {
  const file = path.join(await temporaryFolder(t), "routes.yaml");
  async function route(prefix) {
    const router = { rule: `PathPrefix("${prefix}")`, service: "gateway" };
    const service = { loadBalancer: { servers: [{ url: gateway.endpoint }] } };
    const http = {
      routers: { gateway: router },
      services: { gateway: service },
    };
    await writeFile(`${file}.draft`, JSON.stringify({ http }));
    await rename(`${file}.draft`, file);
  }
  await route("/elsewhere");
  const host = ownAddress();
  const traefik = new Daemon(t, "traefik", [
    `--entrypoints.web.address=${host}:${PORT}`,
    "--entrypoints.web.transport.lifeCycle.graceTimeOut=10ms",
    `--providers.file.filename=${file}`,
    "--providers.providersThrottleDuration=10ms",
    "--global.checkNewVersion=false",
  ]);
  await traefik.listens(host, PORT);
  return {
    connectionString: gateway.connectionString.replace(
      gateway.address,
      `${host}:${PORT}`,
    ),
    addRoute: () => route("/"),
  };
}

test("behind Traefik", needs("traefik"), async (t) => {
  const gateway = await Gateway.start(t, { toml: HISTORY });
  const { connectionString, addRoute } = await startTraefik(t, gateway);
  const hub = new Hub("chat", connectionString, {
    retrySeconds: PATIENCE_SECONDS,
  });
  const oncewire = binary("oncewire");
  const send = (target, seconds) => [
    "send",
    `--connect=${target}`,
    `--retry-seconds=${seconds}`,
    "room",
    "command",
  ];
  const sendToChat = (seconds) => [
    ...send(connectionString, seconds),
    "--hub=chat",
  ];

  await t.test("a Hub whose time is up says why", async (t) => {
    const warn = t.mock.method(console, "warn", () => {});
    const hasty = new Hub("chat", connectionString, { retrySeconds: 0.3 });
    await assert.rejects(hasty.publish("room", { text: "never" }), {
      name: "OutcomeUnknownError",
      message: NO_ROUTE,
    });
    await assert.rejects(hasty.history("room"), {
      name: "UnavailableError",
      message: NO_ROUTE,
    });
    assert.equal(warn.mock.callCount(), 1);
  });

  await t.test("a command whose time is up says why", async () => {
    const { code, stderr } = await run(oncewire, sendToChat(1), {
      check: false,
    });
    assert.equal(code, 1);
    assert.match(stderr.trim().split("\n").at(-1), NO_ROUTE);
  });

  await t.test("each client warns, and waits for the route", async (t) => {
    const warn = t.mock.method(console, "warn", () => {});
    const client = new OncewireClient({ getUrl: () => hub.clientUrl() });
    t.after(() => client.close());
    const command = new Daemon(t, oncewire, sendToChat(PATIENCE_SECONDS));
    async function addRouteAfterWarnings() {
      await command.says(NO_ROUTE);
      await until("two warnings", () => warn.mock.callCount() >= 2);
      await addRoute();
    }
    await Promise.all([
      client.start(),
      hub.publish("room", { text: "hub" }),
      addRouteAfterWarnings(),
    ]);
    for (const call of warn.mock.calls)
      assert.match(call.arguments[0], NO_ROUTE);
    assert.equal((await command.ended).code, 0);
    const texts = [];
    for await (const { data } of hub.historyAfter("room")) texts.push(data);
    assert.deepEqual(texts.sort(), ["command", "hub"]);
  });

  await t.test("the gateway's own 404 is a refusal", async (t) => {
    await assert.rejects(hub.getSubscription("nobody"), { code: "NotFound" });
    await assert.rejects(hub.request("HEAD", "users/nobody"), {
      code: "NotFound",
    });
    const lost = new Hub("chat", connectionString.replace(";", "/wrong;"));
    await assert.rejects(lost.cancelStream("room", "a"), {
      code: "NotAGateway",
      message: /the REST API is at/,
    });

    const url = await lost.clientUrl();
    const client = new OncewireClient({ getUrl: () => url });
    t.after(() => client.close());
    await assert.rejects(client.start(), {
      name: "HandshakeError",
      status: 404,
    });
    const { stderr } = await run(oncewire, send(url, 1), { check: false });
    assert.match(stderr, /404 Not Found/);
  });
});

/** Runs a command against a server that gives one response to everything. */
async function runAgainst(t, status, headers, args) {
  const server = createServer((_, response) =>
    response.writeHead(status, headers).end(),
  );
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  const endpoint = `http://127.0.0.1:${server.address().port}`;
  const connect = `--connect=Endpoint=${endpoint};AccessKey=${"k".repeat(32)}`;
  return run(binary("oncewire"), [...args, connect, "--hub=chat"], {
    check: false,
  });
}

test("a command fails after somebody else's success", async (t) => {
  const { code, stderr } = await runAgainst(t, 200, {}, ["revoke", "alice"]);
  assert.equal(code, 1, stderr);
  assert.match(stderr, /200 OK/);
});

test("the error code of Azure Storage is not the gateway's", async (t) => {
  const headers = { "x-ms-error-code": "WebContentNotFound" };
  const args = ["send", "--retry-seconds=1", "room", "text"];
  const { stderr } = await runAgainst(t, 404, headers, args);
  assert.match(stderr, NO_ROUTE);
});
