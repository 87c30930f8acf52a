/**
 * Declares the tests that put a client through the kit's scenarios, each kind of world, and each mix. `ONCEWIRE_SEED` selects other worlds, and
 * `ONCEWIRE_FULL_SIZE=1` more and longer ones. A seed repeats the steps, but not their timing.
 */
import assert from "node:assert/strict";
import path from "node:path";
import { after, describe, test } from "node:test";

import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../tools/js/deployment.js";
import { runKit } from "./commands.js";
import { MIXES, mixesFor, mixFaults } from "./kit/mix.js";
import { declareRollbacks } from "./rollback.js";
import { Stage } from "./kit/stage.js";
import { KINDS, play } from "./world/kinds.js";
import { CONFIG, World } from "./world/world.js";

const [SINGLE, CLUSTER] = Object.entries(DEPLOYMENTS);
export const SEED = process.env.ONCEWIRE_SEED ?? 1;
const WORLDS_OF_EACH_KIND = IS_FULL_SIZE ? 12 : 1;
const ROUNDS = IS_FULL_SIZE ? 4 : 1;
/** A cluster costs three times the CPU time, so at the small size only one world has it. */
const TURNS_PER_CLUSTER = IS_FULL_SIZE ? 2 : KINDS.length;
/** A world mostly waits, and so does a mix. */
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
  describe(`seed ${SEED}`, { concurrency: WORLDS_AT_ONCE }, () => {
    declareWorlds(level, adapters);
    declareMixes(level, adapters);
    declareRollbacks(Object.entries(adapters)[0]);
  });
}

/** The forms take turns, and so do the encodings and the deployments. */
function declareMixes(level, adapters) {
  const forms = Object.entries(adapters);
  for (let turn = 0; turn < WORLDS_OF_EACH_KIND * MIXES.length; turn++) {
    const mix = MIXES[turn % MIXES.length];
    const [form, command] = forms[turn % forms.length];
    const number = turn + 1;
    const [where, count] = turn % 2 === 1 ? CLUSTER : SINGLE;
    test(`mix ${number}, ${form} gets every message or a gap, ${mix.name} ${where}`, (t) =>
      testMix(t, { number, mix, count, command, level }));
  }
}

async function testMix(t, { number, mix, count, command, level }) {
  const { gateways } = await sharedDeployment(count);
  const options = { command, protocol: "json" };
  const stage = new Stage(gateways, `m${number}`, options);
  try {
    await stage.prepare(t);
    const { features } = stage.client.adapter;
    assert.ok(mixesFor(level, features).includes(mix), "a feature is missing");
    const isProtobuf = features.includes("protobuf") && number % 2 === 0;
    if (isProtobuf) options.protocol = "protobuf";
    const counts = await mixFaults(stage, mix, `${SEED} ${number}`, level);
    t.diagnostic(`${counts.needless} of ${counts.gaps} gaps were needless`);
  } catch (error) {
    const lines = [error.message, commandFor(`mix ${number}`), ...stage.trace];
    throw new Error(lines.join("\n"), { cause: error });
  }
}

/** The forms take turns, and so do the deployments. */
function declareWorlds(level, adapters) {
  const forms = Object.entries(adapters);
  for (let pass = 0; pass < WORLDS_OF_EACH_KIND; pass++) {
    for (const [index, kind] of KINDS.entries()) {
      const number = pass * KINDS.length + index + 1;
      const turn = pass + index;
      const [where, count] = turn % TURNS_PER_CLUSTER === 1 ? CLUSTER : SINGLE;
      const [form, command] = forms[Math.floor(turn / 2) % forms.length];
      test(`world ${number}, ${form} with ${kind.name} ${where}`, (t) =>
        testWorld(t, { number, kind, count, command, level }));
    }
  }
}

/** Plays one world of that `kind` on `count` gateways. */
export async function testWorld(t, options) {
  const { number, kind, count, command, level, transport } = options;
  const deployment = kind.needsOwnGateways
    ? await Deployment.start(t, count, { toml: CONFIG })
    : await sharedDeployment(count);
  const world = new World(deployment, `w${number}`, `${SEED} ${number}`);
  try {
    await world.prepare(t, command, { level, transport });
    if (kind.isConsumer && !world.has("store")) {
      return t.skip("the client has no store");
    }
    await play(world, kind, ROUNDS);
  } catch (error) {
    const lines = [
      error.message,
      commandFor(`world ${number}`),
      ...world.trace,
    ];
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

/** Returns the command that repeats one world or mix. */
function commandFor(name) {
  const size = IS_FULL_SIZE ? "ONCEWIRE_FULL_SIZE=1 " : "";
  const file = path.relative(process.cwd(), process.argv[1]);
  return `${size}ONCEWIRE_SEED=${SEED} node --test --test-name-pattern="${name}," ${file}`;
}
