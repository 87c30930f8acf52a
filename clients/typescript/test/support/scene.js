/** Gateways, clients and application processes for the tests. The gateways come from the harness of the SDK tests. */
import assert from "node:assert/strict";
import { mkdtemp, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { OncewireClient } from "oncewire-client";

import {
  Deployment,
  DEPLOYMENTS,
} from "../../../../tests/tools/js/deployment.js";
import { startCommand } from "../../../../tests/tools/js/processes.js";
import { fetchRest, serviceOf } from "../../../../tests/tools/js/service.js";
import * as waiting from "../../../../tests/tools/js/waiting.js";

export { IS_FULL_SIZE } from "../../../../tests/tools/js/deployment.js";
export { DOWN, UP } from "../../../../tests/tools/js/proxy.js";
export { Deployment, serviceOf };

/** Some waits cover a thousand messages and dozens of reconnects. */
const PATIENCE_MS = waiting.hangTimeoutMs(240_000);

export const until = (what, condition) =>
  waiting.until(what, condition, PATIENCE_MS);
export const within = (what, promise) =>
  waiting.within(what, promise, PATIENCE_MS);

export const PROTOCOLS = ["json", "protobuf"];

const ROLES = [
  "webpubsub.joinLeaveGroup",
  "webpubsub.sendToGroup",
  "oncewire.subscribe",
];

/** No session may expire because the machine is slow. */
export const CONFIG = `
session_retention_seconds = 600
[[hubs."chat".history]]
groups = "kept.**"
messages_max = 20
[[hubs."chat".history]]
groups = "lobby.**"
[[hubs."chat".presence]]
groups = "room.**"
`;

/** Runs `body(t, deployment)` on one gateway and across three. */
export function onEachDeployment(name, body) {
  for (const [where, count] of Object.entries(DEPLOYMENTS)) {
    test(`${name} ${where}`, async (t) =>
      body(t, await Deployment.start(t, count, { toml: CONFIG })));
  }
}

/** A client URL for a gateway or a route. */
export async function urlOf(via, claims = {}) {
  return (
    await serviceOf(via).getClientAccessToken({ roles: ROLES, ...claims })
  ).url;
}

/**
 * Returns an array that gets a lost session's group when all its joins in the next session have their answers. A
 * complete continuation has no event, so the frames must show it.
 */
function rejoinsOf(client) {
  const rejoined = [];
  const joins = new Map();
  let lost = new Set();
  client.on("sessionLost", ({ groups }) => {
    lost = new Set(groups);
    joins.clear();
  });
  client.on("frame", ({ frame }) => {
    if (frame.type === "joinGroup") joins.set(frame.ackId, frame.group);
    if (frame.type !== "ack") return;
    const group = joins.get(frame.ackId);
    joins.delete(frame.ackId);
    const isFinal =
      !["Duplicate", "InternalServerError"].includes(frame.error?.name) &&
      !frame.duplicate;
    if (!isFinal || [...joins.values()].includes(group)) return;
    if (lost.delete(group)) rejoined.push(group);
  });
  return rejoined;
}

/** A client that is closed after the test. `events` has its events by name, and under `directGap` the gaps without a group. */
export function clientOf(t, via, { claims, ...options } = {}) {
  const client = new OncewireClient({
    getUrl: () => urlOf(via, claims),
    ...options,
  });
  client.events = { directGap: [] };
  for (const name of [
    "connected",
    "disconnected",
    "sessionLost",
    "gap",
    "status",
    "backlog",
    "error",
    "frame",
  ]) {
    client.events[name] = [];
    client.on(name, (event) => {
      const isDirectGap = name === "gap" && event.group === undefined;
      client.events[isDirectGap ? "directGap" : name].push(event);
    });
  }
  client.frames = (type) =>
    client.events.frame
      .map(({ frame }) => frame)
      .filter((frame) => frame.type === type);
  client.rejoined = rejoinsOf(client);
  t.after(() => client.close({ graceSeconds: 0 }));
  return client;
}

export async function connect(t, via, options) {
  const client = clientOf(t, via, options);
  client.started = await within("the client's start", client.start());
  return client;
}

/** Returns an array to which the client's messages are added. */
export function collect(client) {
  const messages = [];
  void (async () => {
    for await (const message of client.messages()) messages.push(message);
  })();
  return messages;
}

/** Joins `group`. The returned function publishes a marker, and returns the JSON of all messages before it. */
export async function observe(t, via, group) {
  const client = await connect(t, via);
  await client.join(group);
  const messages = collect(client);
  const all = async () => {
    const text = `marker ${messages.length}`;
    await within("the marker's ack", client.publish(group, { text }));
    await until("the marker", () =>
      messages.some(({ data }) => data.text === text),
    );
    return messages.flatMap(({ data }) => data.json ?? []);
  };
  return Object.assign(all, { messages });
}

/** The REST operations on a gateway's subscriptions. */
export function subscriptionsOf(gateway) {
  let count = 0;
  async function rest(method, path, json) {
    const { status, body } = await fetchRest(
      gateway,
      method,
      `chat/subscriptions/${path}`,
      { json },
    );
    assert.ok(
      status < 300,
      `${method} ${path}: ${status} ${JSON.stringify(body)}`,
    );
    return body;
  }

  /** Creates a subscription to the group of the same name. Its leases don't run out unless the test asks for that. */
  async function create(settings) {
    const name = `queue-${++count}`;
    await rest("PUT", name, {
      groups: [name],
      ackWaitSeconds: 3_600,
      backoffSeconds: [0],
      ...settings,
    });
    return name;
  }

  const status = (name) => rest("GET", name);
  const messages = async (name, state) =>
    (await rest("GET", `${name}/messages?state=${state}`)).value;
  return { create, rest, status, messages };
}

/** Returns the numbers from 1 to `count`. */
export function numbers(count) {
  return Array.from({ length: count }, (_, index) => index + 1);
}

export function publishAll(client, group, values) {
  return within(
    "the acks",
    Promise.all(values.map((json) => client.publish(group, { json }))),
  );
}

export async function next(iterator) {
  return (await within("the next item", iterator.next())).value;
}

/** Cuts a route's sockets and refuses new ones. Returns the function that lets them through again. */
export async function unplug(route, client) {
  const before = client.events.disconnected.length;
  await route.proxy.refuse();
  await route.proxy.strike("cut_rst");
  await until(
    "the end of the socket",
    () => client.events.disconnected.length > before,
  );
  return () => route.proxy.refuse(0);
}

export async function temporaryDirectory(t) {
  const directory = await mkdtemp(path.join(os.tmpdir(), "oncewire-client-"));
  t.after(() =>
    rm(directory, { recursive: true, force: true, maxRetries: 10 }),
  );
  return directory;
}

/** Runs a role of `application.js` in a process of its own. */
export function run(t, role, settings) {
  const lines = [];
  const script = fileURLToPath(new URL("application.js", import.meta.url));
  const { child, ended } = startCommand(
    process.execPath,
    [script, role, JSON.stringify(settings)],
    { onLine: (_, line) => lines.push(line) },
  );
  const kill = async () => {
    child.kill("SIGKILL");
    await ended;
  };
  t.after(kill);
  let hasEnded = false;
  void ended.then(() => (hasEnded = true));
  const printed = (text) =>
    until(`"${text}" from the ${role}`, () => {
      if (lines.includes(text)) return true;
      if (hasEnded)
        throw new Error(
          `the ${role} ended without "${text}":\n${lines.join("\n")}`,
        );
    });
  /** Waits until the process has killed itself at `settings.crash`. */
  const crashed = async () => {
    const { signal } = await within(`the crash of the ${role}`, ended);
    if (signal !== "SIGKILL")
      throw new Error(`the ${role} ended by itself:\n${lines.join("\n")}`);
  };
  const exited = () => within(`the exit of the ${role}`, ended);
  return { child, lines, kill, printed, crashed, exited };
}
