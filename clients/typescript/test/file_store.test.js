/** The file store's lock, and what it makes of torn and damaged files. */
import assert from "node:assert/strict";
import { readFile, stat, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { fileStore, StoreLockedError } from "oncewire-client";

import { numbers, run, temporaryDirectory, until } from "./support/scene.js";

/** Opens the store, writes each of `writes`, and returns what it held before. */
async function use(directory, ...writes) {
  const store = fileStore(directory);
  const entries = Object.fromEntries(await store.open());
  for (const changes of writes)
    await store.write(new Map(Object.entries(changes)));
  await store.close();
  return entries;
}

test("the lock holds while its owner is frozen, and is free after kill -9", async (t) => {
  // It is longer than the path of a Unix socket may be.
  const directory = path.join(await temporaryDirectory(t), "x".repeat(200));
  const owner = run(t, "owner", { directory });
  await owner.printed("owner");
  await assert.rejects(use(directory), StoreLockedError);
  owner.child.kill("SIGSTOP");
  await assert.rejects(use(directory), StoreLockedError);
  await owner.kill();
  assert.deepEqual(await use(directory), { owner: String(owner.child.pid) });
});

test("at most one of many contenders gets a dead owner's lock", async (t) => {
  const directory = await temporaryDirectory(t);
  const dead = run(t, "owner", { directory });
  await dead.printed("owner");
  await dead.kill();
  const stores = numbers(8).map(() => fileStore(directory));
  const results = await Promise.allSettled(stores.map((store) => store.open()));
  assert.ok(results.filter(({ status }) => status === "fulfilled").length <= 1);
  for (const { reason } of results)
    assert.ok(
      reason === undefined || reason instanceof StoreLockedError,
      reason,
    );
  await Promise.all(stores.map((store) => store.close()));
  await until("a free lock", () => use(directory));
});

test("a write that is torn at any byte is undone as a whole, and earlier damage is an error", async (t) => {
  const directory = await temporaryDirectory(t);
  const file = path.join(directory, "session.log");
  await use(directory, {}, { a: "1", b: "ä" }, { a: undefined, b: "ö" });
  const bytes = await readFile(file);
  for (
    let length = bytes.lastIndexOf("\n", -2) + 1;
    length < bytes.length - 1;
    length++
  ) {
    await writeFile(file, bytes.subarray(0, length));
    assert.deepEqual(await use(directory), { a: "1", b: "ä" });
  }
  await writeFile(file, bytes);
  assert.deepEqual(await use(directory), { b: "ö" });
  await writeFile(file, bytes.toString().replace('"1"', '"2"'));
  await assert.rejects(use(directory), {
    name: "StoreError",
    message: /line 2 .* is damaged/,
  });
});

test("a flipped bit never undoes the last write silently, but lost sectors do", async (t) => {
  const directory = await temporaryDirectory(t);
  const file = path.join(directory, "session.log");
  await use(directory, {}, { a: "1" }, { a: "2" });
  const bytes = await readFile(file);
  const start = bytes.lastIndexOf("\n", -2) + 1;
  async function flip(index, bit) {
    const damaged = Buffer.from(bytes);
    damaged[index] ^= 1 << bit;
    await writeFile(file, damaged);
  }
  // Bit 5 turns the space into a zero.
  for (const bit of [0, 5, 7]) {
    for (let index = start - 1; index < bytes.length - 1; index++) {
      await flip(index, bit);
      await assert.rejects(use(directory), { name: "StoreError" });
    }
    await flip(bytes.length - 1, bit);
    assert.deepEqual(await use(directory), { a: "2" });
  }
  for (const [from, to] of [
    [start, start + 1],
    [start + 5, start + 10],
    [start + 5, bytes.length],
  ]) {
    await writeFile(file, Buffer.from(bytes).fill(0, from, to));
    assert.deepEqual(await use(directory), { a: "1" });
  }
});

test("the file stays small and private", async (t) => {
  const directory = await temporaryDirectory(t);
  await use(
    directory,
    ...numbers(30).map((number) => ({ large: String(number).repeat(100_000) })),
  );
  const { size, mode } = await stat(path.join(directory, "session.log"));
  assert.ok(size < 1_300_000, `${size} bytes`);
  assert.equal(mode & 0o777, 0o600);
  assert.deepEqual(await use(directory), { large: "30".repeat(100_000) });
});
