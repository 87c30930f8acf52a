/** Random publishes of all kinds, under random faults. `ONCEWIRE_SEED` selects others, and `ONCEWIRE_FULL_SIZE=1` more of them. */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  CONFIG,
  connect,
  Deployment,
  DOWN,
  IS_FULL_SIZE,
  numbers,
  observe,
  PROTOCOLS,
  serviceOf,
  subscriptionsOf,
  until,
  UP,
  within,
} from "./support/scene.js";

const SEED = process.env.ONCEWIRE_SEED ?? 1;
const RUNS = IS_FULL_SIZE ? 8 : 2;
const ROUNDS = IS_FULL_SIZE ? 20 : 10;

/** Returns a function that picks one of its arguments. */
function picker(seed) {
  let count = 0;
  return (...choices) => {
    const hash = createHash("sha256").update(`${seed} ${count++}`).digest();
    return choices[hash[0] % choices.length];
  };
}

/** Makes one call. Its `outcome` becomes `sent`, `dropped`, or the code or name of the error. */
function publishAny(client, pick, group, json) {
  const kind = pick("latest", "latest", "plain", "transaction");
  const ttlSeconds = pick(undefined, 300);
  const latest = kind === "latest";
  const result =
    kind === "transaction"
      ? client.transaction((one) => one.publish(group, { json }))
      : client.publish(group, { json }, { latest, ttlSeconds });
  const call = { group, json, latest };
  call.settled = result.then(
    ({ dropped }) => (call.outcome = dropped ? "dropped" : "sent"),
    (error) => (call.outcome = error.code ?? error.name),
  );
  return call;
}

/** Compares the calls for one group with what a member has received. */
function checkGroup(calls, received) {
  const sorted = [...received].sort((one, other) => one - other);
  assert.deepEqual(received, sorted);
  for (const { json, latest, outcome } of calls) {
    const copies = received.filter((value) => value === json).length;
    const what = `${json} is ${outcome}, and has arrived ${copies} times`;
    assert.ok(outcome === "sent" || (latest && outcome === "dropped"), what);
    assert.equal(copies, outcome === "sent" ? 1 : 0, what);
  }
  const newest = calls.filter(({ latest }) => latest).at(-1);
  assert.notEqual(newest?.outcome, "dropped");
}

test("each group's publishes keep their order, and its newest value arrives", async (t) => {
  const deployment = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = deployment.gateways;
  const { create, rest } = subscriptionsOf(gateway);

  for (const run of numbers(RUNS)) {
    await t.test(`run ${run} of seed ${SEED}`, async (t) => {
      const pick = picker(`${SEED} ${run}`);
      // Its backlog makes the gateway refuse publishes.
      const queue = await create({ backlogMax: 3 });
      const groups = [queue, `a-${run}`, `b-${run}`];
      const members = await Promise.all(
        groups.map((group) => observe(t, gateway, group)),
      );
      const route = await deployment.route();
      const client = await connect(t, route, {
        protocol: pick(...PROTOCOLS),
        maxOutstanding: run % 2 === 1 ? 100 : pick(1, 4, 8),
      });
      const cut = () => route.proxy.strike("cut_rst");
      const crash = IS_FULL_SIZE ? () => deployment.crash(gateway) : cut;
      const loseSession = async () => {
        await serviceOf(gateway).closeConnection(client.connectionId ?? "none");
        await cut();
      };
      const isIdle = async () => {
        await rest("POST", `${queue}/:purge?state=waiting`);
        return client.status === "connected" && client.outstanding === 0;
      };

      const calls = [];
      for (let round = 0; round < ROUNDS; round++) {
        const direction = pick(UP, DOWN, DOWN, DOWN, undefined);
        if (direction) await route.proxy.stall(direction);
        for (const _ of numbers(pick(4, 6, 8))) {
          const group = pick(...groups);
          calls.push(publishAny(client, pick, group, calls.length + 1));
          if (pick(true, false)) await sleep(2);
        }
        await sleep(20);
        await pick(cut, crash, loseSession, loseSession, loseSession)();
        if (direction) await route.proxy.resume(direction);
        if (pick(true, true, false)) await until("an empty queue", isIdle);
      }

      await rest("POST", `${queue}/:deleteSubscription`);
      await within(
        "the outcomes",
        Promise.all(calls.map(({ settled }) => settled)),
      );
      for (const [index, group] of groups.entries()) {
        const own = calls.filter((call) => call.group === group);
        checkGroup(own, await members[index]());
      }
      assert.equal(client.outstanding, 0);
    });
  }
});
