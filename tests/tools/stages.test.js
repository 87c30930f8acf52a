/** The stages of `tests/run`, in a copy whose steps only write their names into a journal. */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import fs from "node:fs";
import os from "node:os";
import { test } from "node:test";

import { repositoryFile } from "./js/processes.js";
import { PATIENCE_MS, until } from "./js/waiting.js";

const SCRIPT = fs.readFileSync(repositoryFile("tests/run"), "utf8");
const STEPS = [...SCRIPT.matchAll(/^step_(\w+)\(\)/gm)].map(([, name]) => name);
const COMPILERS = ["install", "build", "simulation", "clippy", "rustdoc"];
/** A step is a grandchild of its worker. */
const KILL_WORKER = `self=$BASHPID
  kill -KILL $(ps -o ppid= -p $(ps -o ppid= -p $self))`;

/** Returns shell code that waits until a file exists. */
function waitFor(file) {
  return `until [[ -e ${file} ]]; do sleep 0.05; done`;
}

/** Runs the copy. `bodies` has the shell code of the steps that do more than pass. */
function run(t, args, bodies = {}) {
  const folder = fs.mkdtempSync(`${os.tmpdir()}/oncewire-stages-`);
  t.after(() => fs.rmSync(folder, { recursive: true }));
  const stubs = STEPS.map(
    (name) => `step_${name}() {
      echo "${name} starts" >>journal
      ${bodies[name] ?? ""}
      echo "${name} ends" >>journal
    }`,
  );
  const script = SCRIPT.replace("\n# Running\n", () => `${stubs.join("\n")}\n`);
  fs.mkdirSync(`${folder}/tests`);
  fs.writeFileSync(`${folder}/journal`, "");
  fs.writeFileSync(`${folder}/tests/run`, script, { mode: 0o755 });
  const { status, stdout, stderr } = spawnSync(`${folder}/tests/run`, args, {
    encoding: "utf8",
    env: { ...process.env, CARGO_TARGET_DIR: "target" },
    timeout: PATIENCE_MS,
  });
  const read = (file) => fs.readFileSync(`${folder}/${file}`, "utf8").trim();
  const journal = read("journal").split("\n");
  return { status, output: stdout + stderr, journal, read };
}

function isRunning(pid) {
  const { stdout } = spawnSync("ps", ["-o", "stat=", "-p", pid]);
  return /^[^Z]/.test(stdout.toString().trim());
}

test("stale bookkeeping ends the build beside it, and nothing else starts", async (t) => {
  const { status, output, journal, read } = run(t, ["--all"], {
    references: "sh -c 'echo $$ >pid.new; mv pid.new pid; exec sleep 9999'",
    lint: `${waitFor("pid")}; fail 'a file is stale'`,
  });
  assert.equal(status, 1, output);
  assert.match(output, /a file is stale/);
  assert.match(output, /To repeat: tests\/run --only lint$/m);
  assert.deepEqual(journal.toSorted(), ["lint starts", "references starts"]);
  await until("the build's end", () => !isRunning(read("pid")));
});

test("a failed compiler lets the installer finish, and no test starts", (t) => {
  const { status, output, journal } = run(t, ["--all"], {
    install: `until grep -qs FAILED "$logs/summary"; do sleep 0.05; done; sleep 0.2`,
    clippy: "false",
  });
  assert.equal(status, 1, output);
  assert.equal(journal.at(-1), "install ends");
  assert.ok(!journal.includes("unit starts"), journal.join("\n"));
});

test("a failed installer stops the run", (t) => {
  const { status, output, journal } = run(t, ["--all"], { install: "false" });
  assert.equal(status, 1, output);
  assert.ok(!journal.includes("unit starts"), journal.join("\n"));
});

test("the compilers end before the unit tests start, and those before the tests of gateways", (t) => {
  const slow = Object.fromEntries(
    [...COMPILERS, "unit"].map((name) => [name, "sleep 0.2"]),
  );
  const { status, output, journal } = run(t, ["--all"], slow);
  assert.equal(status, 0, output);
  const before = (line) => journal.slice(0, journal.indexOf(line));
  for (const name of COMPILERS)
    assert.ok(before("unit starts").includes(`${name} ends`), name);
  assert.ok(before("browser starts").includes("unit ends"));
});

test("a failed test of a gateway fails the run, but lets the others finish", (t) => {
  const { status, output, journal } = run(t, ["--all"], { browser: "false" });
  assert.equal(status, 1, output);
  assert.ok(journal.includes("instructions ends"), output);
});

for (const [step, args] of [
  ["unit", ["--all"]],
  ["install", ["--all"]],
  ["install", ["--all", "--prepare"]],
]) {
  test(`${args.join(" ")} fails if the worker of ${step} is killed`, (t) => {
    const { status, output } = run(t, args, { [step]: KILL_WORKER });
    assert.equal(status, 1, output);
    assert.match(output, new RegExp(`^${step} +FAILED without a result`, "m"));
  });
}

test("a step that is spelled like its function is refused", (t) => {
  const { status, output } = run(t, ["--only", "sdk_js"]);
  assert.equal(status, 1, output);
  assert.match(output, /unknown step sdk_js/);
});

test("every step belongs to a stage, and runs once", (t) => {
  const names = STEPS.map((name) => name.replaceAll("_", "-"));
  const { status, output, journal } = run(t, ["--only", names.join(",")]);
  assert.equal(status, 0, output);
  const ends = journal.filter((line) => line.endsWith(" ends"));
  const expected = STEPS.map((name) => `${name} ends`);
  assert.deepEqual(ends.toSorted(), expected.toSorted());
});

test("--prepare only installs and builds", (t) => {
  const { status, output, journal } = run(t, ["--all", "--prepare"]);
  assert.equal(status, 0, output);
  const ends = journal.filter((line) => line.endsWith(" ends"));
  assert.deepEqual(ends.toSorted(), ["build ends", "install ends"]);
});
