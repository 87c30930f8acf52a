/** What the TypeScript client does only in a browser. Its other tests are in clients/typescript/test. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { ProxyProcess } from "../../tools/js/proxy.js";
import { Browser } from "../support/browser.js";
import { openClientPage } from "../support/client_page.js";
import { DevGateway } from "../support/gateway.js";

const NUMBERS = Array.from({ length: 1_000 }, (_, index) => index + 1);

/** A page behind a proxy. */
async function scene(t) {
  const gateway = await DevGateway.start(t);
  const proxy = await ProxyProcess.start(t).open(gateway);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  return {
    proxy,
    page: await openClientPage(browser, `https://${proxy.address}`),
  };
}

/** Runs in the page. Publishes up to `last`, and continues where the previous page stopped. */
async function produce({ last, options }) {
  globalThis.producer = await openClient("producer", options);
  const { state = 0, resumed, pending } = await producer.start();
  for (let number = state + 1; number <= last; number++) {
    await producer.capacity();
    producer.publish("numbers", { json: number }, { state: number });
  }
  return { resumed, pending: pending.length };
}

/** Runs in the page. Its state is all that it has received, in this page and the earlier ones. */
async function consume(options) {
  const consumer = await openClient("consumer", {
    ...options,
    acknowledge: "processed",
  });
  globalThis.received = (await consumer.start()).state ?? [];
  await consumer.join("numbers");
  void (async () => {
    for await (const message of consumer.messages()) {
      received.push(message.data.json);
      message.processed({ state: received });
    }
  })();
}

/** Runs in the page. The publishes are made as the page is unloaded, so that it can't get their acks. */
function reloadWhilePublishing(first) {
  addEventListener("pagehide", () => {
    for (let number = first; number < first + 50; number++)
      producer.publish("numbers", { json: number }, { state: number });
  });
  setTimeout(() => location.reload());
}

async function assertAllReceived(page) {
  await page.waitForFunction(
    () => received.at(-1) === 1_000 && producer.outstanding === 0,
  );
  assert.deepEqual(await page.evaluate(() => received), NUMBERS);
}

for (const protocol of ["json", "protobuf"]) {
  test(`reloads while 1,000 messages are published in ${protocol} lose and duplicate nothing`, async (t) => {
    const { page } = await scene(t);
    const options = { protocol };
    await page.evaluate(consume, options);
    await page.evaluate(produce, { last: 250, options });
    for (const last of [500, 750, 1_000]) {
      await page.waitForFunction(() => producer.outstanding === 0);
      await Promise.all([
        page.waitForEvent("load"),
        page.evaluate(reloadWhilePublishing, last - 249),
      ]);
      await page.evaluate(consume, options);
      assert.deepEqual(await page.evaluate(produce, { last, options }), {
        resumed: true,
        pending: 50,
      });
    }
    await assertAllReceived(page);
  });
}

test("a socket that swallows all bytes is replaced", async (t) => {
  const { page, proxy } = await scene(t);
  const options = { responseTimeoutMs: 1_000 };
  await page.evaluate(consume, options);
  await page.evaluate(produce, { last: 500, options });
  await proxy.strike("server_dies");
  await page.evaluate(
    (numbers) =>
      numbers.forEach((json) => producer.publish("numbers", { json })),
    NUMBERS.slice(500),
  );
  await assertAllReceived(page);
});

test("if the storage fills up, the client goes on in memory, and a reload finds nothing outdated", async (t) => {
  const { page } = await scene(t);
  const outcome = await page.evaluate(async () => {
    const client = await openClient("tester");
    const errors = [];
    client.on("error", ({ name }) => errors.push(name));
    await client.start();
    await client.publish("room", { text: "stored" }, { state: 1 });
    for (let part = 0, size = 1 << 22; size >= 1; part++) {
      try {
        sessionStorage.setItem(`other-${part}`, "x".repeat(size));
      } catch {
        size >>= 1;
      }
    }
    const secondError = new Promise((resolve) =>
      client.on("error", () => errors.length > 1 && resolve()),
    );
    for (const state of [2, 3]) {
      const text = "x".repeat(10_000);
      await Promise.race([
        client.publish("room", { text }, { state }),
        secondError,
      ]);
    }
    if (errors.length > 1) return { errors };
    await client.suspend();
    const { resumed, state } = await (await openClient("tester")).start();
    return { errors, resumed, state };
  });
  assert.deepEqual(outcome, {
    errors: ["StoreError"],
    resumed: true,
    state: 3,
  });

  await page.reload();
  const afterReload = await page.evaluate(async () => {
    const { resumed, state, pending } = await (
      await openClient("tester")
    ).start();
    return [resumed, state, pending];
  });
  assert.deepEqual(afterReload, [false, undefined, []]);
});

test("a storage that first fails as the client stops does not fail the stop", async (t) => {
  const { page } = await scene(t);
  const resumed = await page.evaluate(async () => {
    const client = await openClient("tester");
    client.on("error", () => {});
    await client.start();
    // The client's last changes are written by a timer.
    await new Promise((resolve) => setTimeout(resolve));
    Storage.prototype.setItem = () => {
      throw new DOMException("full", "QuotaExceededError");
    };
    await client.suspend();
    return (await (await openClient("tester")).start()).resumed;
  });
  assert.equal(resumed, true);
});

test("a store has one owner, and without Web Locks a session that may be in use is not resumed", async (t) => {
  const { page } = await scene(t);
  const outcome = await page.evaluate(async () => {
    const first = await openClient("tester");
    await first.start();
    const refusal = await (
      await openClient("tester")
    )
      .start()
      .catch(({ name }) => name);
    await first.suspend();
    const second = await openClient("tester");
    const { resumed } = await second.start();
    await second.suspend();
    Object.defineProperty(navigator, "locks", { value: undefined });
    return [
      refusal,
      resumed,
      (await (await openClient("tester")).start()).resumed,
    ];
  });
  assert.deepEqual(outcome, ["StoreLockedError", true, false]);
});
