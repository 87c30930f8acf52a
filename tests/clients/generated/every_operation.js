/**
 * Makes the calls of `calls.js` through a generated client, each on a hub of its own.
 *
 * A driver is a program around such a client. Its argument is the gateway's URL. For each line of its input,
 * `{"operation", "token", "path": [VALUE], "query": {NAME: VALUE}, "parameters", "body"}`, it calls that operation's method, and prints
 * `{"status", "body"}` with the response as the client has decoded it. `parameters` has both `path` and `query` by name.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { readFileSync } from "node:fs";
import { isDeepStrictEqual } from "node:util";

import { ACCESS_KEY, Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { CALLS } from "./calls.js";
import { Hub } from "./hub.js";

export const DESCRIPTION = repositoryFile("src/rest/openapi.yaml");

/** A backlog in memory may be a quarter of this, and the calls set 2 GiB. It is only a limit. */
const LARGE_STORE = "message_memory_bytes_max = 17_179_869_184\n";

/** Returns the path of each operation in the description, by its id. */
function describedPaths() {
  const paths = new Map();
  let path;
  for (const line of readFileSync(DESCRIPTION, "utf8").split("\n")) {
    path = /^ {2}(\/\S*):$/.exec(line)?.[1] ?? path;
    const operation = /operationId: (\w+)/.exec(line)?.[1];
    if (operation) paths.set(operation, path);
  }
  return paths;
}

function tokenFor(url) {
  const encode = (part) =>
    Buffer.from(JSON.stringify(part)).toString("base64url");
  const claims = { aud: url, exp: Math.floor(Date.now() / 1000) + 3_600 };
  const unsigned = `${encode({ alg: "HS256" })}.${encode(claims)}`;
  const signature = createHmac("sha256", ACCESS_KEY).update(unsigned);
  return `${unsigned}.${signature.digest("base64url")}`;
}

/** Returns the driver's input for a call. `template` is the operation's path. */
function inputFor(call, template, hub) {
  const values = {
    hub: hub.name,
    group: "red",
    userId: "ann",
    connectionId: hub.ids.ann1,
    permission: "sendToGroup",
    streamId: "open",
    name: "billing",
    subscription: "jobs",
    ...call.path,
  };
  const path = {};
  const filled = template.replace(/\{(\w+)\}/g, (_, name) => {
    path[name] = values[name];
    return encodeURIComponent(values[name]);
  });
  return {
    operation: call.operation,
    token: tokenFor(hub.gateway.endpoint + filled),
    path: Object.values(path),
    query: call.query ?? {},
    parameters: { ...path, ...call.query },
    body: typeof call.body === "function" ? call.body(hub) : call.body,
  };
}

/** Returns the properties of `after` that differ from `before`, at any depth, and `null` for those that are gone. */
function changesBetween(before, after) {
  const isObject = (value) => value?.constructor === Object;
  const changes = {};
  for (const name of Object.keys({ ...before, ...after })) {
    const [old, now] = [before[name], after[name] ?? null];
    if (isDeepStrictEqual(old, now)) continue;
    changes[name] =
      isObject(old) && isObject(now) ? changesBetween(old, now) : now;
  }
  return changes;
}

/** Gives the driver a line, and returns its answer. */
async function ask(driver, input) {
  const index = driver.lines.length;
  driver.child.stdin.write(`${JSON.stringify(input)}\n`);
  const answer = await until("the driver's answer", () => {
    assert.equal(driver.child.exitCode, null, driver.errors.join("\n"));
    return driver.lines[index];
  });
  return JSON.parse(answer);
}

/** Copies a driver's source files from this directory into the folder of `reader`. */
export async function copyDriver(reader, ...names) {
  for (const name of names)
    await reader.paste(name, readFileSync(new URL(name, import.meta.url)));
}

/** Runs a subtest of `t` for each call. `command` starts the driver in the folder of `reader`. */
export async function callEveryOperation(t, reader, command) {
  const paths = describedPaths();
  assert.deepEqual(
    new Set(CALLS.map(({ operation }) => operation)),
    new Set(paths.keys()),
    "calls.js must call each operation of the description",
  );
  const hubs = CALLS.map((_, index) => `hub${index}`);
  const gateway = await Gateway.start(t, {
    toml: LARGE_STORE + hubs.map(Hub.toml).join(""),
  });
  const driver = reader.runPrinted(`${command} ${gateway.endpoint}`);

  for (const [index, call] of CALLS.entries()) {
    const title = call.about
      ? `${call.operation}: ${call.about}`
      : call.operation;
    await t.test(title, async (subtest) => {
      const hub = await Hub.fill(subtest, gateway, hubs[index]);
      const before = await hub.state();
      const answer = await ask(
        driver,
        inputFor(call, paths.get(call.operation), hub),
      );
      assert.equal(answer.status, call.status, JSON.stringify(answer));
      assert.deepEqual(
        changesBetween(before, await hub.state()),
        call.changes ?? {},
      );
      if (call.read)
        assert.deepEqual(call.read(answer.body, hub), call.returns);
    });
  }
}
