/**
 * The audit log of a real gateway.
 */
import assert from "node:assert/strict";
import http from "node:http";
import { test } from "node:test";

import { SECONDARY_ACCESS_KEY } from "../../tools/js/gateway.js";
import { binary } from "../../tools/js/processes.js";
import { serviceOf } from "../../tools/js/service.js";
import { ADMIN_KEY, AdminGateway, HOSTILE } from "../support/admin.js";
import { run, temporaryFolder } from "../support/programs.js";
import { subscriptionCommand } from "../support/subscriptions.js";

const JSON_LOG = ["--store", "memory", "--log-format", "json"];

/** Stops the gateway, and returns the fields of its audit lines. */
async function audited({ daemon }) {
  await daemon.stop();
  const lines = daemon.lines
    .filter((line) => line.startsWith("{"))
    .map((line) => JSON.parse(line));
  return lines
    .filter(({ target }) => target === "oncewire::audit")
    .map(({ fields }) => fields);
}

/** The header with which the server SDK would call an operation. Nothing is sent. */
async function authorizationOf(gateway, call) {
  let authorization;
  const sendRequest = async ({ headers }) =>
    assert.fail((authorization = headers.get("authorization")));
  await assert.rejects(
    call(
      serviceOf(gateway, {
        httpClient: { sendRequest },
        retryOptions: { maxRetries: 0 },
      }),
    ),
  );
  return authorization;
}

test("changes are logged with caller, address, operation and outcome; reads, sends and unauthenticated requests are not", async (t) => {
  const gateway = await AdminGateway.start(t, {
    args: [...JSON_LOG, "--secondary-key", SECONDARY_ACCESS_KEY],
  });
  const [service, { id }] = [serviceOf(gateway), await gateway.client("ada")];
  await service.group("lobby").addUser("ada");
  await assert.rejects(service.group("lobby").addConnection("nobody"));
  await service.removeConnectionsFromGroups(
    ["a&group=b", "c"],
    "userId eq 'ada'",
  );
  await serviceOf(gateway, { key: SECONDARY_ACCESS_KEY }).grantPermission(
    id,
    "sendToGroup",
    { targetName: "news" },
  );
  await service.userExists("ada");
  await service.sendToAll("a payload");
  await assert.rejects(
    serviceOf(gateway, { key: ADMIN_KEY }).closeAllConnections(),
  );
  await gateway.get("connections");
  await gateway.ask(`hubs/chat/connections/${id}`, { method: "DELETE" });
  const line = (action, object, more) => ({
    message: "audit",
    caller: "key:primary",
    address: "127.0.0.1",
    action,
    object,
    outcome: "success",
    ...more,
  });
  assert.deepEqual(await audited(gateway), [
    line("add_to_group", "/api/hubs/chat/users/ada/groups/lobby"),
    line("add_to_group", "/api/hubs/chat/groups/lobby/connections/nobody", {
      outcome: "failure",
      error: "404 Not Found",
    }),
    line("remove_from_group", "/api/hubs/chat/:removeFromGroups", {
      details: `filter=userId eq 'ada'&group=a%26group=b&group=c`,
    }),
    line("grant", `/api/hubs/chat/permissions/sendToGroup/connections/${id}`, {
      caller: "key:secondary",
      details: "targetName=news",
    }),
    line("close", `/admin/api/hubs/chat/connections/${id}`, {
      caller: "key:admin",
    }),
  ]);
});

test("the admin API's changes of a subscription are logged", async (t) => {
  const gateway = await AdminGateway.start(t, { args: JSON_LOG });
  await subscriptionCommand(gateway, "create", "jobs", "--group", "jobs");
  const jobs = "hubs/chat/subscriptions/jobs";
  await gateway.get(`${jobs}/messages?state=dead`);
  await gateway.ask(`${jobs}/:replay`, { method: "POST", json: {} });
  await gateway.ask(`${jobs}/:purge?state=dead`, { method: "POST", json: {} });
  await gateway.ask(jobs, { method: "PATCH", json: { deliveriesMax: 0 } });
  const lines = (await audited(gateway)).filter(
    ({ caller }) => caller === "key:admin",
  );
  assert.deepEqual(
    lines.map(({ action, object, details, outcome }) => [
      action,
      object,
      details,
      outcome,
    ]),
    [
      ["replay", `/admin/api/${jobs}/:replay`, undefined, "success"],
      ["purge", `/admin/api/${jobs}/:purge`, "state=dead", "success"],
      [
        "patch_subscription",
        `/admin/api/${jobs}`,
        '{"deliveriesMax":0}',
        "failure",
      ],
    ],
  );
});

test("sends are logged if enabled, no line has a payload or a token, and names cannot forge a line", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: 'log = "info,oncewire::audit=debug"',
  });
  const service = serviceOf(gateway);
  await service.sendToAll("a secret payload");
  await service.closeAllConnections({ reason: "a secret reason" });
  await service.addConnectionsToGroups([HOSTILE], "userId eq 'ada'");
  const authorization = await authorizationOf(gateway, ({ client }) =>
    client.webPubSub.generateClientToken("chat"),
  );
  const url = `${gateway.endpoint}/api/hubs/chat/:generateToken?userId=ada&role=r&access_token=a+secret`;
  assert.match(
    (
      await (
        await fetch(url, { method: "POST", headers: { authorization } })
      ).json()
    ).token,
    /^eyJ/,
  );
  await gateway.daemon.stop();
  const lines = gateway.daemon.lines.filter((line) =>
    line.includes("oncewire::audit"),
  );
  assert.deepEqual(
    lines.map((line) => /action="(\w+)".* outcome="success"$/.exec(line)?.[1]),
    ["send", "close", "add_to_group", "generate_token"],
  );
  assert.match(lines[3], / details="userId=ada&role=r" /);
  assert.doesNotMatch(lines.join(""), /secret|eyJ|[\p{Cc}\p{Cf}]/u);
});

test("a request that the caller abandons is still logged", async (t) => {
  const gateway = await AdminGateway.start(t, {
    toml: "request_timeout_seconds = 1",
    args: JSON_LOG,
  });
  const authorization = await authorizationOf(gateway, (service) =>
    service.addConnectionsToGroups(["g"], "userId eq 'ada'"),
  );
  const options = {
    method: "POST",
    headers: { authorization, "content-type": "application/json" },
    agent: false,
  };
  await new Promise((resolve) =>
    http
      .request(
        `${gateway.endpoint}/api/hubs/chat/:addToGroups`,
        options,
        resolve,
      )
      .on("error", resolve)
      .write("{"),
  );
  assert.deepEqual(
    (await audited(gateway)).map(({ action, outcome }) => [action, outcome]),
    [["add_to_group", "unknown"]],
  );
});

test("a backup is logged with the local user who requested it", async (t) => {
  const folder = await temporaryFolder(t);
  const [data, copy] = [["--data-dir", `${folder}/data`], `${folder}/copy`];
  const gateway = await AdminGateway.start(t, {
    args: [...data, "--log-format", "json"],
  });
  await run(binary("oncewire"), ["log", "backup", ...data, "--to", copy]);
  assert.deepEqual(await audited(gateway), [
    {
      message: "audit",
      caller: `uid:${process.getuid()}`,
      action: "backup",
      object: copy,
      outcome: "success",
    },
  ]);
});

test("padding cannot push a token's real roles out of the audit line", async (t) => {
  const gateway = await AdminGateway.start(t, { args: JSON_LOG });
  const authorization = await authorizationOf(gateway, ({ client }) =>
    client.webPubSub.generateClientToken("chat"),
  );
  const query = `${`role=${"x".repeat(1000)}&`.repeat(60)}role=webpubsub.sendToGroup&group=board`;
  await (
    await fetch(`${gateway.endpoint}/api/hubs/chat/:generateToken?${query}`, {
      method: "POST",
      headers: { authorization },
    })
  ).text();
  assert.equal((await audited(gateway))[0].details, query);
});
