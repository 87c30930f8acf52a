/** The TypeScript client over the HTTP transport. `ONCEWIRE_FULL_SIZE=1` runs the whole kit, on one gateway and on three. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { DEPLOYMENTS, IS_FULL_SIZE } from "../tools/js/deployment.js";
import { runKit, TYPESCRIPT } from "./commands.js";
import { SEED, testWorld } from "./suite.js";
import { KINDS } from "./world/kinds.js";

const LEVEL = 4;
/** Large messages, close codes, a refused resume, and a token refresh. */
const SOME_RULES = ["1.3", "1.11", "1.18", "2.3", "4.2"];
/** By the number of gateways, the kind of world. */
const SOME_KINDS = { 1: "bad links", 3: "crashing gateways" };

async function expectPass(options) {
  const common = ["--level", LEVEL, "--seed", SEED, "--transport", "http"];
  const args = [...common, ...options, "--", ...TYPESCRIPT];
  const { status, output } = await runKit(args);
  assert.equal(status, 0, output);
}

function declareAll() {
  for (const [where, count] of Object.entries(DEPLOYMENTS)) {
    test(`TypeScript passes the kit over HTTP ${where}`, () =>
      expectPass(["--gateways", count]));
  }
}

function declareSome() {
  test("TypeScript passes some scenarios over HTTP", () => {
    const rules = SOME_RULES.flatMap((rule) => ["--rule", rule]);
    return expectPass([...rules, "--protocol", "protobuf"]);
  });
  const client = { command: TYPESCRIPT, level: LEVEL, transport: "http" };
  for (const [index, [where, count]] of Object.entries(DEPLOYMENTS).entries()) {
    const number = index + 1;
    const kind = KINDS.find(({ name }) => name === SOME_KINDS[count]);
    test(`world ${number}, TypeScript over HTTP with ${kind.name} ${where}`, (t) =>
      testWorld(t, { number, kind, count, ...client }));
  }
}

if (IS_FULL_SIZE) declareAll();
else describe(`seed ${SEED}`, { concurrency: true }, declareSome);
