/** Applications are killed with SIGKILL at the worst moments. Each message must take effect once, and in order. */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";

import {
  connect,
  DOWN,
  IS_FULL_SIZE,
  numbers,
  observe,
  onEachDeployment,
  publishAll,
  run,
  temporaryDirectory,
  UP,
  until,
  urlOf,
} from "./support/scene.js";

const KILLS = IS_FULL_SIZE ? 50 : 3;

onEachDeployment("crashes", async (t, deployment) => {
  const root = await temporaryDirectory(t);
  let count = 0;

  /** A group, a store and a route of the test's own. Across three gateways, each restart of the application moves its session. */
  async function setUp(t) {
    const [group, route] = [`group-${++count}`, await deployment.route()];
    const [directory, ledger] = [
      path.join(root, group),
      path.join(root, `${group}.ledger`),
    ];
    const settings = {
      url: await urlOf(route),
      directory,
      ledger,
      group,
      output: `${group}-output`,
    };
    const other = await deployment.route();
    return {
      route,
      start: (role, more) => run(t, role, { ...settings, ...more }),
      observe: (name) => observe(t, other, settings[name]),
      publish: async (values) =>
        publishAll(await connect(t, other), group, values),
      readLedger: async () =>
        (await readFile(ledger, "utf8"))
          .trim()
          .split("\n")
          .map((line) => JSON.parse(line).number),
    };
  }

  await t.test("producer crash before send", async (t) => {
    const { start, observe } = await setUp(t);
    const all = await observe("group");
    for (const crash of [
      "before storing 3",
      "after storing 5",
      "sent sendToGroup 7",
      "received ack",
    ]) {
      await start("producer", {
        count: 12,
        maxOutstanding: 1,
        crash,
      }).crashed();
    }
    await start("producer", { count: 12 }).printed("done");
    assert.deepEqual(await all(), numbers(12));
  });

  await t.test(
    "a producer that is killed again and again while it publishes 1,000 messages",
    async (t) => {
      const { start, observe } = await setUp(t);
      const all = await observe("group");
      for (const kill of numbers(KILLS)) {
        await start("producer", {
          count: 1_000,
          protocol: "protobuf",
          crash: `sent sendToGroup ${Math.floor((1_000 * kill) / (KILLS + 1))}`,
        }).crashed();
      }
      const producer = start("producer", { count: 1_000 });
      await producer.printed("done");
      assert.deepEqual(producer.lines, ["resumed", "done"]);
      assert.deepEqual(await all(), numbers(1_000));
    },
  );

  for (const [name, crash] of [
    ["consumer crash before processing", "before processing 5"],
    ["consumer crash before persistence", "before persistence 5"],
    ["consumer crash after persistence, before the ack", "after persistence 5"],
  ]) {
    await t.test(name, async (t) => {
      const { start, publish, readLedger } = await setUp(t);
      const first = start("consumer", { crash });
      await first.printed("joined");
      await publish(numbers(10));
      await first.crashed();
      await start("consumer").printed("processed 10");
      assert.deepEqual(await readLedger(), numbers(10));
    });
  }

  await t.test("network drop between transmission and ack", async (t) => {
    const { route, start, publish, readLedger } = await setUp(t);
    const consumer = start("consumer");
    await consumer.printed("joined");
    await route.proxy.stall(UP);
    await publish(numbers(5));
    await consumer.printed("processed 5");
    await route.proxy.strike("cut_rst");
    await route.proxy.resume(UP);
    await publish([6]);
    await consumer.printed("processed 6");
    assert.deepEqual(await readLedger(), numbers(6));
  });

  await t.test("network drop between a publish and its ack", async (t) => {
    const { route, observe } = await setUp(t);
    const [all, producer] = [await observe("group"), await connect(t, route)];
    await route.proxy.stall(DOWN);
    const published = producer.publish(`group-${count}`, { json: 1 });
    await until("the message", () => all.messages.length === 1);
    await route.proxy.strike("cut_rst");
    await route.proxy.resume(DOWN);
    assert.deepEqual(await published, { duplicate: true });
    assert.deepEqual(await all(), [1]);
  });

  await t.test(
    "a transforming worker publishes one output per input",
    async (t) => {
      const { start, observe, publish } = await setUp(t);
      const outputs = await observe("output");
      const first = start("transformer", { crash: "sent transaction 2" });
      await first.printed("joined");
      await publish(numbers(KILLS + 5));
      await first.crashed();
      await start("transformer", { crash: "received ack" }).crashed();
      for (const kill of numbers(KILLS))
        await start("transformer", {
          crash: `sent transaction ${kill + 3}`,
        }).crashed();
      await start("transformer").printed(
        `input ${KILLS + 5} is number ${KILLS + 5}`,
      );
      assert.deepEqual(await outputs(), numbers(KILLS + 5));
    },
  );

  await t.test(
    "cluster failover: the consumer and its gateway die before the ack arrives",
    async (t) => {
      const { route, start, publish, readLedger } = await setUp(t);
      const first = start("consumer", { crash: "after persistence 5" });
      await first.printed("joined");
      await route.proxy.stall(UP);
      await publish(numbers(10));
      await first.crashed();
      await deployment.crash(route.gateway);
      await route.proxy.resume(UP);
      const second = start("consumer");
      await second.printed("processed 10");
      assert.equal(second.lines[0], "resumed");
      assert.deepEqual(await readLedger(), numbers(10));
    },
  );
});
