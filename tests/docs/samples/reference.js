/**
 * The samples of the protocol's and the REST API's references.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { WebPubSubServiceClient } from "@azure/web-pubsub";

import { Gateway } from "../../tools/js/gateway.js";
import { page } from "../../tools/js/pages.js";
import { dev, Reader } from "../../tools/js/reader.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";

const PROTOCOLS = page("docs/reference/protocol.md");
const REST = page("docs/reference/rest.md");

test("a raw client publishes its input", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "webpubsub_mode"));
  client.child.stdin.write("hello\n");
  await client.printed(/^hello$/);
  const service = new WebPubSubServiceClient(gateway.connectionString, "chat", {
    allowInsecureConnection: true,
  });
  await service
    .group("lobby")
    .sendToAll("of the server", { contentType: "text/plain" });
  await client.printed(/^of the server$/);
});

test("the sample frames get the documented responses", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "--protocol"));
  // An indented line continues a frame.
  const lines = (...words) =>
    words.flatMap((word) =>
      PROTOCOLS.block("json", word).replace(/\n +/g, "").trim().split("\n"),
    );
  const hasId = (line) => /ackId|invocationId/.test(line);
  for (const frame of lines("joinGroup", "transaction")) {
    const acks = () => client.lines.filter(hasId).length;
    const before = acks();
    client.child.stdin.write(`${frame}\n`);
    if (hasId(frame)) await until(`the ack of ${frame}`, () => acks() > before);
  }
  const varying = [
    "connectionId",
    "reconnectionToken",
    "message",
    "position",
    "revision",
  ];
  const general = (line) =>
    JSON.parse(line, (key, value) =>
      varying.includes(key) ? typeof value : value,
    );
  const responses = lines("connected", "invokeResponse");
  assert.deepEqual(client.lines.map(general), responses.map(general));
});

test("curl takes a message through a subscription", async (t) => {
  const reader = await Reader.start(t);
  const request = `const [method, url, header, body] = process.argv.slice(1);
    const headers = [header.split(": "), ["content-type", "application/json"]];
    fetch(url, { method, headers, body: body || undefined }).then((response) => response.text()).then(console.log);`;
  await reader.substitute(
    "curl",
    `exec "${process.execPath}" -e '${request}' "$5" "$6" "$8" "\${12}"`,
  );
  await dev(reader);
  const lines = await reader
    .run(REST.block("sh", "api()") + REST.block("sh", "api PUT"))
    .done();
  assert.equal(JSON.parse(lines.at(-1)).completed, 1, lines.join("\n"));
});

test("a request with the two repeatability headers is executed once", async (t) => {
  const gateway = await Gateway.start(t);
  const lines = REST.block("http", "Repeatability-Request-ID")
    .trim()
    .split("\n");
  const customHeaders = Object.fromEntries(
    lines.map((line) => line.split(": ")),
  );
  assert.equal(
    new Date(customHeaders["Repeatability-First-Sent"]).toUTCString(),
    customHeaders["Repeatability-First-Sent"],
  );
  const statuses = [];
  const onResponse = ({ status, headers }) =>
    statuses.push(`${status} ${headers.get("repeatability-result")}`);
  const send = () =>
    serviceOf(gateway).sendToAll("x", {
      contentType: "text/plain",
      requestOptions: { customHeaders },
      onResponse,
    });
  // The page's time has passed.
  await assert.rejects(send(), { statusCode: 412 });
  customHeaders["Repeatability-First-Sent"] = new Date().toUTCString();
  await send();
  await send();
  assert.deepEqual(statuses.slice(-2), ["202 accepted", "202 accepted"]);
});
