/**
 * `Client` and `AsyncClient` under the faults of the TypeScript client's random test, and before its judge.
 * `ONCEWIRE_SEED` selects other worlds, and `ONCEWIRE_FULL_SIZE=1` more and longer ones.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  Deployment,
  DEPLOYMENTS,
} from "../../../tests/sdk/js/support/deployment.js";
import { disturb } from "../../typescript/test/random/steps.js";
import {
  CONFIG,
  IS_FULL_SIZE,
  numbers,
} from "../../typescript/test/support/scene.js";
import { killInHandler, KINDS, loseTombstone } from "./faults/steps.js";
import { Hub, SEED } from "./faults/support.js";
import { PythonWorld } from "./faults/world.js";

/** For each class and each deployment. */
const WORLDS = IS_FULL_SIZE ? 15 : 1;
const ROUNDS = IS_FULL_SIZE ? 4 : 2;
const WORLDS_AT_ONCE = 10;

/** By function of `bugs.py`, a step that provokes the bug, and what the judge must then say. */
const BUGS = {
  take_unknown_for_not_executed: [loseTombstone, /was published twice/],
  save_the_place_too_early: [killInHandler, /and was told of no gap/],
};

async function run(t, world, steps) {
  try {
    await world.start(t);
    for (const _ of numbers(ROUNDS)) {
      await disturb(world, steps);
      await world.settle();
    }
    await world.close();
  } catch (error) {
    const lines = [error.message, ...world.trace];
    throw new Error(lines.join("\n"), { cause: error });
  }
}

/** Starts `count` gateways, and returns a function that makes a world on them. */
async function startGateways(t, count) {
  const { gateways } = await Deployment.start(t, count, { toml: CONFIG });
  const { connectionString } = gateways[0];
  const hub = new Hub("chat", connectionString, { retrySeconds: 240 });
  return (name, options) =>
    new PythonWorld(hub, gateways, name, `${SEED} ${count} ${name}`, options);
}

for (const [where, count] of Object.entries(DEPLOYMENTS)) {
  test(`seed ${SEED} ${where}`, { concurrency: WORLDS_AT_ONCE }, async (t) => {
    const newWorld = await startGateways(t, count);
    const kinds = Object.entries(KINDS);
    const runs = [];
    for (let number = 0; number < WORLDS; number++) {
      const [kind, steps] = kinds[number % kinds.length];
      for (const form of ["Client", "AsyncClient"]) {
        const world = newWorld(`${form}-${number}`, { form });
        const name = `world ${world.user}, with ${kind}`;
        runs.push(t.test(name, (t) => run(t, world, steps)));
      }
    }
    await Promise.all(runs);
  });
}

for (const [bug, [step, verdict]] of Object.entries(BUGS)) {
  test(`the judge catches the bug ${bug}`, async (t) => {
    const newWorld = await startGateways(t, 1);
    const provoke = async (world) => {
      await world.start(t);
      await step(world);
      await world.settle();
    };
    await Promise.all([
      provoke(newWorld("sound", { form: "Client" })),
      assert.rejects(
        provoke(newWorld("buggy", { form: "Client", bug })),
        verdict,
      ),
    ]);
  });
}
