/**
 * Opens each store in `tests/upgrade/clients`, with the data of the gateway that it was written with. The writer there,
 * `writers/typescript.js`, says what each store holds.
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash } from "node:crypto";
import fs from "node:fs";
import path from "node:path";
import { describe, test } from "node:test";
import { fileURLToPath } from "node:url";

import { fileStore, sessionStore } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  clientOf,
  collect,
  connect,
  serviceOf,
  temporaryDirectory,
  until,
  within,
} from "./support/scene.js";

const ROOT = fileURLToPath(
  new URL("../../../tests/upgrade/clients", import.meta.url),
);
const read = (...names) => fs.readFileSync(path.join(ROOT, ...names), "utf8");
const RELEASES = fs
  .readdirSync(ROOT)
  .filter((name) => /^[0-9a-f]{8}$/.test(name));

const DECADE_MS = 10 * 365 * 24 * 3600 * 1000;

/** What each store has yet to send. Before these, it has a publish that the gateway has executed, but not answered. */
const UNSENT = [
  { text: "text é" },
  { json: { order: [7, null] } },
  { binary: Uint8Array.of(0, 255) },
  { protobuf: Uint8Array.of(10, 1, 116) },
  { text: "one" },
  { text: "two" },
  { text: "last" },
];

test("the stores of all clients are as the released commits wrote them", () => {
  for (const release of ["4720bb16", "c832422b", "7e79d4f3", "bf3111d6"]) {
    assert.ok(RELEASES.includes(release), release);
  }
  const actual = [];
  for (const release of RELEASES) {
    const folder = path.join(ROOT, release);
    for (const name of fs.readdirSync(folder, { recursive: true })) {
      const file = path.join(folder, name);
      if (!fs.statSync(file).isFile()) continue;
      const hash = createHash("sha256").update(fs.readFileSync(file));
      actual.push(`${hash.digest("hex")}  ${release}/${name}`);
    }
  }
  const listed = read("SHA256SUMS").trimEnd().split("\n");
  assert.deepEqual(actual.sort(), listed.sort(), "restore the files with git");
});

/** Provides the parts of a browser that `sessionStore` uses, with the content of a tab that is reloaded. */
function reloadTab(t, content) {
  const storageOf = (entries) => {
    const methods = {
      getItem: (key) => (Object.hasOwn(storage, key) ? storage[key] : null),
      setItem: (key, value) => void (storage[key] = value),
      removeItem: (key) => void delete storage[key],
    };
    const storage = Object.assign(Object.create(methods), entries);
    return storage;
  };
  const globals = {
    navigator: { locks: { request: async (_, hold) => hold() } },
    sessionStorage: storageOf(content.sessionStorage),
    localStorage: storageOf(content.localStorage),
    addEventListener() {},
  };
  for (const [name, value] of Object.entries(globals)) {
    const original = Object.getOwnPropertyDescriptor(globalThis, name);
    Object.defineProperty(globalThis, name, { value, configurable: true });
    t.after(() => {
      if (original) Object.defineProperty(globalThis, name, original);
      else delete globalThis[name];
    });
  }
}

async function startGateway(t, release, { openAtSeconds }) {
  const data = await temporaryDirectory(t);
  const archive = path.join(ROOT, release, "gateway.tar.gz");
  execFileSync("tar", ["-xozf", archive, "-C", data]);
  const gateway = await Gateway.start(t, {
    toml: read("settings.toml"),
    env: { ONCEWIRE_TEST_CLOCK_SECONDS: String(openAtSeconds) },
    args: ["--store", "disk", "--data-dir", data],
  });
  return gateway;
}

/** Returns a gateway, and the options of a client with a copy of the store. */
async function prepare(t, release, name) {
  // The gateway and the clients must have stopped before their files and globals go.
  const cleanups = [];
  const scope = { after: (cleanup) => cleanups.unshift(cleanup) };
  t.after(async () => {
    for (const cleanup of cleanups) await cleanup();
  });
  const all = JSON.parse(read(release, "notes.json"));
  const notes = all.typescript[name];
  const gateway = await startGateway(scope, release, all);
  const options = { claims: { userId: "ann" } };
  if (name === "browser") {
    const text = read(release, "typescript/browser/storage.json");
    reloadTab(scope, JSON.parse(text));
    options.store = sessionStore("chat");
  } else {
    const directory = await temporaryDirectory(scope);
    const original = path.join(ROOT, release, "typescript", name);
    fs.cpSync(original, directory, { recursive: true });
    options.store = fileStore(directory);
  }
  if (notes.watermark) {
    options.acknowledge = "processed";
    options.watermark = () => notes.watermark;
  }
  return { scope, gateway, notes, options };
}

async function check(t, release, name, isResumed) {
  // The publish with a time to live has expired by then, even if this machine's clock is behind the writer's.
  const now = Date.now;
  t.mock.method(Date, "now", () => now() + DECADE_MS);
  const { scope, gateway, notes, options } = await prepare(t, release, name);
  const group = (suffix) => `${notes.prefix}.${suffix}`;
  const service = serviceOf(gateway);
  if (!isResumed) {
    await service.closeConnection(notes.connectionId);
    await until(
      "the end of the session",
      async () => !(await service.connectionExists(notes.connectionId)),
    );
  }
  const observer = await connect(scope, gateway);
  await observer.join(group("out"), { rewind: 100 });
  const published = collect(observer);

  const client = clientOf(scope, gateway, options);
  const { resumed, state, pending } = await within("the start", client.start());
  assert.deepEqual([resumed, state], [isResumed, "final"]);
  assert.equal(client.connectionId === notes.connectionId, isResumed);
  const received = collect(client);
  const outcomes = await within(
    "the outcomes",
    Promise.allSettled(pending.map(({ result }) => result)),
  );
  assert.deepEqual(
    outcomes.flatMap(({ reason }) => reason?.code ?? []),
    ["Expired"],
  );

  await client.publish(group("out"), { text: "end" });
  await until("the end", () => published.at(-1)?.data.text === "end");
  assert.deepEqual(
    published.map(({ data }) => data),
    [{ text: "executed" }, ...UNSENT, { text: "end" }],
  );
  const { id, metadata } = published[1];
  assert.deepEqual([id, metadata.trace], [`${name}-1`, "7"]);

  // Each group goes on where the application has stopped. Only a consumer's does so in a new session too.
  const keepsGroups = isResumed || notes.watermark !== undefined;
  const expected = keepsGroups ? { in: ["2"] } : {};
  const gaps = [];
  if (notes.hasRewind) expected.late = ["earlier"];
  if (notes.hasRewind && notes.watermark) {
    // The consumer has processed what this rewind would bring.
    expected.left = [];
    gaps.push(group("left"));
  }
  if (name === "gap") gaps.push("plain");
  // A tab acknowledges a message before it has processed it.
  if (!keepsGroups || name === "browser") gaps.push(group("in"));
  if (name === "lost") {
    // The first release did not store which foreign watermark it had reported, so this may be a later one.
    const hasGap = release === "4720bb16";
    const { complete } = await client.join(group("in"));
    assert.equal(complete === false, hasGap);
    if (hasGap) gaps.push(group("in"));
  }
  for (const [suffix, texts] of Object.entries(expected)) {
    await observer.publish(group(suffix), { text: "end" });
    const actual = () =>
      received
        .filter((message) => message.group === group(suffix))
        .map(({ data }) => data.text);
    await until(`the end of ${suffix}`, () => actual().includes("end"));
    assert.deepEqual(actual(), [...texts, "end"], suffix);
  }
  const told = new Set(client.events.gap.map((gap) => gap.group));
  assert.deepEqual([...told], gaps);
}

for (const release of RELEASES) {
  describe(`a store of ${release}`, () => {
    const { typescript } = JSON.parse(read(release, "notes.json"));
    for (const name of Object.keys(typescript)) {
      test(`${name}: resumes its session`, (t) =>
        check(t, release, name, true));
      test(`${name}: goes on after its session has ended`, (t) =>
        check(t, release, name, false));
    }

    test("lost: gives up its session if another store takes over after the upgrade", async (t) => {
      const { scope, gateway, options } = await prepare(t, release, "lost");
      const first = await connect(scope, gateway, {
        ...options,
        watermark: () => undefined,
      });
      assert.equal(first.started.resumed, true);
      await first.suspend();
      const second = await connect(scope, gateway, {
        ...options,
        watermark: () => typescript.protobuf.watermark,
      });
      assert.equal(second.started.resumed, false);
    });
  });
}
