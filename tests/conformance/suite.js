/**
 * Declares the tests that put a client through the kit's scenarios and each kind of world. `ONCEWIRE_SEED` selects other worlds, and
 * `ONCEWIRE_FULL_SIZE=1` more and longer ones. A seed repeats the steps, but not their timing.
 */
import assert from "node:assert/strict";
import path from "node:path";
import { after, describe, test } from "node:test";

import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../support/js/deployment.js";
import { runKit } from "./commands.js";
import { KINDS, play } from "./world/kinds.js";
import { CONFIG, World } from "./world/world.js";

const SEED = process.env.ONCEWIRE_SEED ?? 1;
const WORLDS_OF_EACH_KIND = IS_FULL_SIZE ? 12 : 1;
const ROUNDS = IS_FULL_SIZE ? 4 : 1;
/** A cluster costs three times the CPU time, so at the small size only one world has it. */
const TURNS_PER_CLUSTER = IS_FULL_SIZE ? 2 : KINDS.length;
/** A world mostly waits. */
const WORLDS_AT_ONCE = 16;

/** By number of gateways, a promise of the deployment that the worlds share. */
const deployments = new Map();
const cleanups = [];
after(() => Promise.all(cleanups.map((cleanup) => cleanup())));

/**
 * `adapters` has, by name, the command of each form of a client of that `level`. At the small size, only the first
 * form runs the scenarios, and only in `protocol` if that is set. At the full size, each runs the whole kit.
 */
export function describeClient(level, adapters, { protocol } = {}) {
  let forms = Object.entries(adapters);
  const options = ["--level", level, "--seed", SEED];
  if (!IS_FULL_SIZE) {
    forms = forms.slice(0, 1);
    options.push("--only", "scenarios");
    if (protocol) options.push("--protocol", protocol);
  }
  for (const [form, command] of forms) {
    test(`${form} passes the kit's level ${level}`, async () => {
      const { status, output } = await runKit([...options, "--", ...command]);
      assert.equal(status, 0, output);
    });
  }
  describeWorlds(level, adapters);
}

/** The forms take turns, and so do the deployments. */
function describeWorlds(level, adapters) {
  const forms = Object.entries(adapters);
  const [single, cluster] = Object.entries(DEPLOYMENTS);
  describe(`seed ${SEED}`, { concurrency: WORLDS_AT_ONCE }, () => {
    for (let pass = 0; pass < WORLDS_OF_EACH_KIND; pass++) {
      for (const [index, kind] of KINDS.entries()) {
        const number = pass * KINDS.length + index + 1;
        const turn = pass + index;
        const [where, count] =
          turn % TURNS_PER_CLUSTER === 1 ? cluster : single;
        const [form, command] = forms[Math.floor(turn / 2) % forms.length];
        test(`world ${number}, ${form} with ${kind.name} ${where}`, (t) =>
          testWorld(t, { number, kind, count, command, level }));
      }
    }
  });
}

async function testWorld(t, { number, kind, count, command, level }) {
  const deployment = kind.needsOwnGateways
    ? await Deployment.start(t, count, { toml: CONFIG })
    : await sharedDeployment(count);
  const world = new World(deployment, `w${number}`, `${SEED} ${number}`);
  try {
    await world.prepare(t, command, { level });
    if (kind.isConsumer && !world.has("store")) {
      return t.skip("the client has no store");
    }
    await play(world, kind, ROUNDS);
  } catch (error) {
    const lines = [error.message, commandFor(number), ...world.trace];
    throw new Error(lines.join("\n"), { cause: error });
  }
}

/** Returns the deployment with `count` gateways, which ends after the last test of the file. */
export function sharedDeployment(count) {
  if (!deployments.has(count)) {
    const scope = { after: (cleanup) => cleanups.push(cleanup) };
    deployments.set(count, Deployment.start(scope, count, { toml: CONFIG }));
  }
  return deployments.get(count);
}

/** Returns the command that repeats one world. */
function commandFor(number) {
  const size = IS_FULL_SIZE ? "ONCEWIRE_FULL_SIZE=1 " : "";
  const file = path.relative(process.cwd(), process.argv[1]);
  return `${size}ONCEWIRE_SEED=${SEED} node --test --test-name-pattern="world ${number}," ${file}`;
}
