/** Each scenario passes a client that keeps its rule, and fails one that breaks it. This takes minutes. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { python, reference, runKit } from "../commands.js";
import { SCENARIOS } from "../scenarios/index.js";
import { ORDINARY_BUGS } from "./ordinary_bugs.js";

const SEED = process.env.ONCEWIRE_SEED ?? 1;
const LEVELS = [1, 2, 3, 4];
/** Many bugs show as a wait that fails. */
const PATIENCE = ["--patience", 20];

/** The reference client has no store, so these rules get their bugs from `bugs.py`. */
const PYTHON_BUGS = {
  2.11: [
    "forget_the_ack_ids",
    "save_the_place_too_early",
    "end_the_session_at_a_stop",
  ],
  2.12: ["keep_the_tombstone"],
  2.13: ["omit_the_direct_gap"],
  2.14: ["report_the_gap_at_once"],
};

for (const level of LEVELS) {
  test(`the reference client of level ${level} passes that level`, async () => {
    const args = ["--level", level, "--seed", SEED, "--", ...reference(level)];
    const { status, output } = await runKit(args);
    assert.equal(status, 0, output);
  });
}

for (const level of LEVELS.slice(1)) {
  test(`a client of level ${level - 1} fails level ${level}`, async () => {
    const options = ["--level", level, "--protocol", "json", ...PATIENCE];
    const { output } = await runKit([
      ...options,
      "--",
      ...reference(level - 1),
    ]);
    assert.match(output, new RegExp(`^FAIL ${level}\\.`, "m"));
  });
}

describe("its scenarios fail a client that breaks", { concurrency: 4 }, () => {
  for (const rule of new Set(SCENARIOS.map((scenario) => scenario.rule))) {
    test(`rule ${rule}`, () => testRule(rule));
  }
});

describe("a scenario explains the bug", { concurrency: 4 }, () => {
  for (const [bug, { rule, title, message }] of Object.entries(ORDINARY_BUGS)) {
    test(bug, async () => {
      const level = Number.parseInt(rule);
      const options = ["--level", level, "--rule", rule, "--protocol", "json"];
      const command = reference(level, bug);
      const args = [...options, ...PATIENCE, "--", ...command];
      const { output } = await runKit(args);
      const lines = output.split("\n");
      const at = lines.indexOf(`FAIL ${rule} ${title} (json)`);
      assert.ok(at >= 0, output);
      assert.match(lines[at + 1], message);
    });
  }
});

describe("the mixes fail a client that breaks", { concurrency: 4 }, () => {
  // The seed stays 1, because another seed may have no step that provokes the bug.
  for (const rule of ["1.19", "1.20", "3.10", "4.10"]) {
    test(`rule ${rule}`, async () => {
      const options = ["--level", 4, "--only", "mixes", ...PATIENCE];
      const { output } = await runKit([
        ...options,
        "--",
        ...reference(4, rule),
      ]);
      assert.match(output, /Every message or a gap depends on/);
    });
  }
});

function hasOwnBug({ rule, title }) {
  const bugs = Object.values(ORDINARY_BUGS);
  return bugs.some((bug) => bug.rule === rule && bug.title === title);
}

async function testRule(rule) {
  const scenarios = SCENARIOS.filter(
    (scenario) => scenario.rule === rule && !hasOwnBug(scenario),
  );
  const [{ level }] = scenarios;
  let command = reference(level, rule);
  let protocols = ["json", "protobuf"];
  if (rule in PYTHON_BUGS) {
    command = python("Client", ...PYTHON_BUGS[rule]);
    protocols = ["json"];
  }
  const options = ["--level", level, "--rule", rule, ...PATIENCE];
  const { output } = await runKit([...options, "--", ...command]);
  assert.doesNotMatch(output, /the adapter has ended/, output);
  for (const { title } of scenarios) {
    for (const protocol of protocols) {
      const line = `FAIL ${rule} ${title} (${protocol})`;
      assert.ok(output.includes(line), `there is no "${line}" in:\n${output}`);
    }
  }
}
