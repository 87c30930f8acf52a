/** `permessage-deflate` with real clients. `clients/typescript` and `tests/browser` have the others. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { WebPubSubClient } from "@azure/web-pubsub-client";

import {
  assertExactlyOnceWithCompression,
  CONFIG,
  prose,
} from "../../../../tools/js/compression.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { Link } from "../../../../tools/js/link.js";
import { startAzure } from "../../../../tools/js/members.js";
import {
  python,
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { RawClient } from "../../../../tools/js/raw_client.js";
import { until } from "../../../../tools/js/waiting.js";

/** Starts a member on Python's `websockets`. See `members.js`. */
async function startPython(t, { url, group }) {
  const events = { session: [], payload: [], published: [] };
  let errors = "";
  function onLine(stream, line) {
    if (stream === "stderr") return (errors += `${line}\n`);
    const [[name, value]] = Object.entries(JSON.parse(line));
    events[name].push(value);
  }
  const script = "tests/clients/azure/python/support/websockets_member.py";
  const args = [repositoryFile(script), url, group];
  const { child } = startCommand(python(), args, { onLine });
  t.after(() => child.kill("SIGKILL"));
  function nextEvent(name) {
    const before = events[name].length;
    return until(`Python's event ${name}`, () => {
      assert.equal(child.exitCode, null, errors);
      return events[name].length > before;
    });
  }
  await nextEvent("session");
  return {
    publish(payloads) {
      child.stdin.write(`${JSON.stringify(payloads)}\n`);
      return nextEvent("published");
    },
    count: () => events.payload.length,
    stop: () => ({ payloads: events.payload, sessions: events.session.length }),
  };
}

test("Azure's client gets each message once through cuts, with and without compression", (t) =>
  assertExactlyOnceWithCompression(t, "json", (options) =>
    startAzure(WebPubSubClient, options),
  ));

test("Python's websockets gets each message once through cuts, with and without compression", (t) =>
  assertExactlyOnceWithCompression(t, "json", (options) =>
    startPython(t, options),
  ));

test("a raw client's text and bytes take less than half their size in each direction", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const link = await Link.start(t, gateway.address);
  const client = await RawClient.connect(t, link, "room", { groups: ["room"] });
  const bytes = 20_000;
  const messages = [prose("text", bytes), Buffer.from(prose("binary", bytes))];
  for (const message of messages) client.send(message);
  assert.deepEqual(await client.received(messages.length), messages);
  for (const direction of [link.up, link.down]) {
    assert.ok(direction.bytes < bytes, `${direction.bytes} bytes`);
  }
});
