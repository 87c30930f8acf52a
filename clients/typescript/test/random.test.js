/**
 * Clients under random faults of their links, their token routes, their rights, their sessions and their processes. `ONCEWIRE_SEED`
 * selects other worlds, and `ONCEWIRE_FULL_SIZE=1` more of them. A seed repeats the steps, but not their timing.
 */
import { after, describe, test } from "node:test";

import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/sdk/js/support/gateway.js";
import { disturb, KINDS } from "./random/steps.js";
import { CONFIG, IS_FULL_SIZE, numbers } from "./support/scene.js";

const SEED = process.env.ONCEWIRE_SEED ?? 1;
const WORLDS = IS_FULL_SIZE ? 480 : 36;
/** A world mostly waits. */
const WORLDS_AT_ONCE = 36;
const ROUNDS = 4;

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

async function run(t, world, steps) {
  await world.start(t);
  for (const _ of numbers(ROUNDS)) {
    await disturb(world, steps);
    await world.settle();
  }
  await disturb(world, steps);
  await world.close();
}

describe(`seed ${SEED}`, { concurrency: WORLDS_AT_ONCE }, () => {
  const kinds = Object.entries(KINDS);
  for (const number of numbers(WORLDS)) {
    const [kind, [World, steps]] = kinds[number % kinds.length];
    test(`world ${number}, with ${kind}`, async (t) => {
      const seed = `${SEED} ${number}`;
      const world = new World(hub, gateway, `w${number}`, seed);
      try {
        await run(t, world, steps);
      } catch (error) {
        const size = IS_FULL_SIZE ? "ONCEWIRE_FULL_SIZE=1 " : "";
        const repeat = `${size}ONCEWIRE_SEED=${SEED} node --test --test-name-pattern="world ${number}," test/random.test.js`;
        const lines = [error.message, repeat, ...world.trace];
        throw new Error(lines.join("\n"), { cause: error });
      }
    });
  }
});
