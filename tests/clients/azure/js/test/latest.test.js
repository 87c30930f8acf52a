/**
 * Messages with `latest`: what readers get, Azure's unmodified client among them, and where the gateway refuses the flag.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { ProtobufClient } from "../../../../tools/js/protobuf_client.js";
import { ProxyProcess } from "../../../../tools/js/proxy.js";
import { callRest, fetchRest } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { until } from "../../../../tools/js/waiting.js";

const MEMBER = { groups: ["stats", "chat"] };
const HISTORY = `
[[hubs."chat".history]]
groups = "stats"
`;

async function post(gateway, path, json) {
  const { status } = await fetchRest(gateway, "POST", `chat/${path}`, { json });
  return status;
}

async function sendValue(gateway, value, more = "") {
  const path = `groups/stats/:send?latest=true${more}`;
  assert.equal(await post(gateway, path, value), 202);
}

async function sendLine(gateway, line, group = "chat") {
  assert.equal(await post(gateway, `groups/${group}/:send`, line), 202);
}

/** Connects a client that never acknowledges a message. */
async function connect(t, gateway, claims, query = "") {
  const url = await clientUrl(gateway.endpoint, claims);
  const client = await JsonClient.connect(t, url + query);
  await client.connected();
  return client;
}

/** Returns the data of the messages that wait in the client's outbox, which a resume sends again. */
async function outboxOf(gateway, client) {
  if (!client.closedWith) await client.lose();
  const { connectionId } = await client.connected();
  await post(gateway, `connections/${connectionId}/:send`, "end");
  const before = client.of("message").length;
  await client.recover();
  const resent = () => client.of("message").slice(before);
  await until("the end", () => resent().at(-1)?.data === "end");
  return dataOf(resent()).slice(0, -1);
}

const dataOf = (messages) => messages.map(({ data }) => data);

const valueFrame = (ackId, data, more) => ({
  type: "sendToGroup",
  group: "stats",
  dataType: "json",
  latest: true,
  ackId,
  data,
  ...more,
});

async function replacedCount(gateway) {
  const response = await fetch(`${gateway.endpoint}/metrics`);
  assert.equal(response.status, 200);
  const metrics = await response.text();
  const line = /^oncewire_messages_replaced_total\S* (\d+)$/m.exec(metrics);
  return Number(line?.[1] ?? 0);
}

for (const [version, Sdk] of Object.entries(VERSIONS)) {
  test(`Azure's client ${version} gets the newest value and every chat line after a dropped socket`, async (t) => {
    // The values of the outage would overflow this outbox.
    const gateway = await Gateway.start(t, {
      toml: "outbox_messages_max = 30",
    });
    const proxy = await ProxyProcess.start(t).open(gateway);
    const client = await Client.connect(t, proxy, { Sdk, token: MEMBER });
    await sendValue(gateway, 0);
    await client.received("stats", 1);

    await proxy.refuse();
    await proxy.strike("cut_rst");
    await proxy.wait({ stopped: 1, refused: 1 });
    for (let value = 1; value <= 40; value++) {
      await sendValue(gateway, value);
      if (value % 10 === 0) await sendLine(gateway, `line ${value}`);
    }
    await proxy.refuse(0);
    const hasEnded = () => client.disconnections > 0;
    await until("the chat", () => hasEnded() || client.texts("chat")[3]);
    assert.ok(!hasEnded(), "the session must survive");

    await sendValue(gateway, 41);
    await client.received("stats", 3);
    const lines = ["line 10", "line 20", "line 30"];
    assert.deepEqual(dataOf(client.messages), [0, ...lines, 40, "line 40", 41]);
    assert.equal(client.connections.length, 1);
  });
}

test("a value replaces only its publisher's earlier value, also one that was sent", async (t) => {
  const gateway = await Gateway.start(t);
  const member = await connect(t, gateway, MEMBER);
  const json = await connect(t, gateway, { userId: "ada" });
  const protobuf = await ProtobufClient.connect(t, gateway, {
    token: { userId: "ada" },
  });
  for (const round of [1, 2]) {
    await sendValue(gateway, `server ${round}`);
    json.send(valueFrame(round, `json ${round}`));
    await json.ack(round);
    await protobuf.send("stats", "text", `protobuf ${round}`, {
      latest: true,
    });
    await sendLine(gateway, `ordinary ${round}`, "stats");
    await member.received("message", 4 * round);
  }
  assert.deepEqual(await outboxOf(gateway, member), [
    "ordinary 1",
    "server 2",
    "json 2",
    "protobuf 2",
    "ordinary 2",
  ]);
  const [value, , , ordinary] = member.of("message");
  assert.deepEqual(Object.keys(value), Object.keys(ordinary));
});

test("a member that is excluded or filtered out keeps its earlier value", async (t) => {
  const gateway = await Gateway.start(t);
  const ada = await connect(t, gateway, { ...MEMBER, userId: "ada" });
  const bob = await connect(t, gateway, { ...MEMBER, userId: "bob" });
  const { connectionId } = await ada.connected();
  await sendValue(gateway, 1);
  await sendValue(gateway, 2, `&excluded=${connectionId}`);
  await sendValue(gateway, 3, "&filter=userId%20eq%20%27bob%27");
  assert.deepEqual(await outboxOf(gateway, ada), [1]);
  assert.deepEqual(await outboxOf(gateway, bob), [3]);
});

test("REST refuses latest outside a send to a group, and a value that is no boolean", async (t) => {
  const gateway = await Gateway.start(t);
  const member = await connect(t, gateway, { ...MEMBER, userId: "ada" });
  const { connectionId } = await member.connected();
  const message = { group: "stats", data: 1 };
  const requests = [
    [":send?latest=true", 1],
    ["users/ada/:send?latest=true", 1],
    [`connections/${connectionId}/:send?latest=true`, 1],
    ["groups/stats/:send?latest=1", 1],
    [":transaction?latest=true", { messages: [message] }],
    [":transaction", { messages: [{ ...message, latest: true }] }],
  ];
  for (const [path, json] of requests) {
    assert.equal(await post(gateway, path, json), 400, path);
  }
  await post(gateway, "groups/stats/:send?latest=false", 2);
  await post(gateway, "groups/stats/:send?latest=false", 3);
  assert.deepEqual(await outboxOf(gateway, member), [2, 3]);
});

test("a stream, a transaction and a retry that changes the flag are refused", async (t) => {
  const gateway = await Gateway.start(t);
  const member = await connect(t, gateway, MEMBER);
  const extended = "&oncewire_client=0123456789abcdef";
  const client = await connect(t, gateway, {}, extended);
  const message = { group: "stats", dataType: "json", data: 1, latest: true };
  const stream = { streamId: "s" };
  client.send(
    { type: "sendToGroup", group: "stats", ackId: 1, stream, latest: true },
    { type: "transaction", ackId: 2, messages: [message] },
    valueFrame(3, "once"),
  );
  assert.equal((await client.ack(1)).error?.name, "BadRequest");
  assert.equal((await client.ack(2)).error?.name, "BadRequest");
  assert.equal((await client.ack(3)).success, true);
  client.send(valueFrame(3, "once", { latest: false }));
  assert.equal((await client.ack(3, 2)).error?.name, "PayloadMismatch");
  assert.deepEqual(await outboxOf(gateway, member), ["once"]);
});

test("history, a job queue and rewound copies keep every value", async (t) => {
  const gateway = await Gateway.start(t, { toml: HISTORY });
  const queue = "chat/subscriptions/all";
  await fetchRest(gateway, "PUT", queue, { json: { groups: ["stats"] } });
  for (const value of [1, 2, 3]) await sendValue(gateway, value);
  const member = await connect(t, gateway, { groups: ["chat"] });
  member.send({ type: "joinGroup", group: "stats", ackId: 1, rewind: "10" });
  await member.ack(1);
  for (const value of [4, 5]) await sendValue(gateway, value);

  assert.deepEqual(await outboxOf(gateway, member), [1, 2, 3, 5]);
  const history = await callRest(gateway, "GET", "chat/groups/stats/messages");
  assert.deepEqual(dataOf(history.value), [1, 2, 3, 4, 5]);
  const jobs = await callRest(
    gateway,
    "GET",
    `${queue}/messages?state=waiting`,
  );
  assert.deepEqual(dataOf(jobs.value), [1, 2, 3, 4, 5]);
});

test("the metric counts only values that were never sent, and the audit balances", async (t) => {
  const gateway = await Gateway.start(t, { toml: "metrics = true" });
  const member = await connect(t, gateway, MEMBER);
  for (const value of [1, 2]) {
    await sendValue(gateway, value);
    await member.received("message", value);
  }
  assert.equal(await replacedCount(gateway), 0);

  member.send({ type: "sequenceAck", sequenceId: 2 });
  await member.close(4000);
  for (const value of [3, 4, 5, 6]) await sendValue(gateway, value);
  await until("the metric", async () => (await replacedCount(gateway)) >= 3);
  assert.equal(await replacedCount(gateway), 3);
  const audit = await callRest(gateway, "GET", "chat/audit");
  const { delivered, acknowledged, waiting, balanced } = audit;
  assert.deepEqual(
    { delivered, acknowledged, waiting, balanced },
    { delivered: 6, acknowledged: 5, waiting: 1, balanced: true },
  );
});

for (const end of ["kill", "stop"]) {
  test(`a value from before a ${end} of the gateway is replaced after it`, async (t) => {
    const gateway = await Gateway.start(t, { disk: true });
    const member = await connect(t, gateway, MEMBER);
    const courier = await connect(t, gateway);
    await sendValue(gateway, "server 1");
    await sendValue(gateway, "server 2");
    await sendLine(gateway, "line");
    courier.send(valueFrame(1, "courier 1"));
    await courier.ack(1);
    await gateway[end]();
    await gateway.launch();

    await courier.recover();
    courier.send(valueFrame(2, "courier 2"));
    await courier.ack(2);
    await sendValue(gateway, "server 3");
    const expected = ["line", "courier 2", "server 3"];
    assert.deepEqual(await outboxOf(gateway, member), expected);
  });
}

test("an SSE reader that has stalled skips values without a gap", async (t) => {
  // The gateway closes a connection that reads nothing for this long.
  const toml = "metrics = true\nrequest_timeout_seconds = 300";
  const gateway = await Gateway.start(t, { toml });
  const { search } = new URL(await clientUrl(gateway.endpoint, MEMBER));
  const url = `${gateway.endpoint}/client/hubs/chat/groups/stats/events${search}`;
  const response = await fetch(url);

  // Nothing reads the response yet, so the sockets' buffers fill up.
  const padding = "x".repeat(500_000);
  const count = 60;
  for (let number = 1; number <= count; number++)
    await sendValue(gateway, { number, padding });
  await until(
    "30 MB to fill the buffers",
    async () => (await replacedCount(gateway)) > 0,
  );
  await sendLine(gateway, "end", "stats");

  let text = "";
  for await (const chunk of response.body.pipeThrough(
    new TextDecoderStream(),
  )) {
    text += chunk;
    if (text.slice(-200).includes('"end"')) break;
  }
  const matches = [...text.matchAll(/"number":(\d+)/g)];
  const numbers = matches.map(([, number]) => Number(number));
  assert.equal(numbers.at(-1), count);
  assert.ok(numbers.length < count);
  assert.ok(numbers.slice(1).every((number, index) => number > numbers[index]));
  assert.doesNotMatch(text, /^event: gap/m);
});
