/** The runner of `tests/run --full`, in a repository of its own whose steps are scripts that the test writes. */
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { repositoryFile } from "../js/processes.js";
import { until } from "../js/waiting.js";

const STEPS = `#!/bin/sh
[ $# = 1 ] || exec printf '%s\\n' first part-1 part-2
echo "$1" >>started
[ ! -f "$1.sh" ] || . "./$1.sh"
`;

class Repository {
  constructor(t) {
    this.folder = fs.mkdtempSync(`${os.tmpdir()}/oncewire-full-`);
    t.after(() => fs.rmSync(this.folder, { recursive: true }));
    for (const file of [
      "tests/run",
      "tests/tools/full/run",
      "tests/tools/full/first-seed",
    ])
      fs.cpSync(repositoryFile(file), `${this.folder}/${file}`);
    this.write("tests/tools/full/steps", STEPS);
    fs.mkdirSync(`${this.folder}/bin`);
    this.env = {
      ...process.env,
      CARGO_TARGET_DIR: "target",
      ONCEWIRE_SEED: undefined,
      PATH: `${this.folder}/bin:${process.env.PATH}`,
    };
    this.git("init", "--quiet");
    this.git("config", "user.name", "Test");
    this.git("config", "user.email", "test@example.com");
    this.firstCommit = this.commit();
  }

  write(file, content) {
    fs.writeFileSync(`${this.folder}/${file}`, content, { mode: 0o755 });
  }

  read(file) {
    const path = `${this.folder}/${file}`;
    return fs.existsSync(path) ? fs.readFileSync(path, "utf8").trim() : "";
  }

  setTime(time) {
    this.write("bin/date", `#!/bin/sh\nexec /bin/date --date ${time} "$@"`);
  }

  shell(command) {
    const options = { cwd: this.folder, env: this.env, encoding: "utf8" };
    return execFileSync("sh", ["-c", command], options).trim();
  }

  git(...args) {
    const options = { cwd: this.folder, encoding: "utf8" };
    return execFileSync("git", args, options).trim();
  }

  commit() {
    this.git("commit", "--quiet", "--allow-empty", "--message", "A change");
    return this.git("rev-parse", "--short", "HEAD");
  }

  /** Starts a run. `ended` gives its exit code, its output, and the steps that it has started. */
  start(...args) {
    this.write("started", "");
    const command = `${this.folder}/tests/run`;
    const child = spawn(command, ["--full", ...args], { env: this.env });
    const end = async () => {
      const [[code], stdout, stderr] = await Promise.all([
        once(child, "close"),
        text(child.stdout),
        text(child.stderr),
      ]);
      const started = this.read("started").split("\n").filter(Boolean);
      return { code, output: stdout + stderr, started };
    };
    return { child, ended: end() };
  }

  run(...args) {
    return this.start(...args).ended;
  }
}

function isRunning(pid) {
  try {
    return !fs.readFileSync(`/proc/${pid}/stat`, "utf8").includes(") Z ");
  } catch {
    return false;
  }
}

test("it goes on after a failure, and then repeats only the failed step", async (t) => {
  const repository = new Repository(t);
  repository.write("part-1.sh", "echo the reason; exit 3");
  const failed = await repository.run();
  assert.equal(failed.code, 1);
  assert.deepEqual(failed.started, ["first", "part-1", "part-2"]);
  assert.match(failed.output, /the reason\npart-1 +FAILED/);
  assert.match(failed.output, /2 of 3 steps passed/);

  repository.write("part-1.sh", "");
  const fix = repository.commit();
  const fixed = await repository.run();
  assert.equal(fixed.code, 0);
  assert.deepEqual(fixed.started, ["part-1"]);
  const commits = `${repository.firstCommit} ${fix}`;
  assert.match(fixed.output, RegExp(`3 of 3 steps passed, .* on: ${commits}`));
});

for (const signal of ["SIGINT", "SIGTERM"]) {
  test(`${signal} ends a step with its processes, and the next run begins there`, async (t) => {
    const repository = new Repository(t);
    repository.write("part-1.sh", "sleep 600 & echo $! >pid; wait");
    const { child, ended } = repository.start();
    const pid = await until("the second step", () => repository.read("pid"));
    child.kill(signal);
    const stopped = await ended;
    assert.equal(stopped.code, 1);
    assert.match(stopped.output, /part-1 +not run\npart-2 +not run\n1 of 3/);
    await until("the end of the step's process", () => !isRunning(pid));

    repository.write("part-1.sh", "");
    const continued = await repository.run();
    assert.equal(continued.code, 0);
    assert.deepEqual(continued.started, ["part-1", "part-2"]);
  });
}

test("--only chooses steps, and --again repeats those that have passed", async (t) => {
  const repository = new Repository(t);
  const some = await repository.run("--only", "part-*,part-2");
  assert.deepEqual([some.code, some.started], [0, ["part-1", "part-2"]]);
  const again = await repository.run("--again", "part-2");
  assert.deepEqual([again.code, again.started], [0, ["first", "part-2"]]);
  for (const option of ["--only", "--again"]) {
    const unknown = await repository.run(option, "first,other");
    assert.deepEqual([unknown.code, unknown.started], [1, []]);
    assert.match(unknown.output, /unknown step other/);
  }
});

test("the summary adds up the times, and runs nothing", async (t) => {
  const repository = new Repository(t);
  await repository.run("--only", "part-*");
  repository.write("target/full/part-1.result", "passed aaa 3000\n");
  repository.write("target/full/part-2.result", "passed bbb 725\n");
  const refused = await repository.run("--again", "*", "--summary");
  assert.match(refused.output, /--again has no effect with --summary/);
  const { code, output, started } = await repository.run("--summary");
  assert.deepEqual([code, started], [1, []]);
  assert.match(output, /part-2 +passed in 0:12:05 on bbb/);
  assert.match(output, /2 of 3 steps passed, in 1:02:05, on: aaa bbb/);
});

test("a skipped test fails its step, and a note does not", async (t) => {
  const repository = new Repository(t);
  repository.write("first.sh", "echo NOTE a race struck");
  repository.write("part-1.sh", "echo SKIPPED a test");
  repository.write("part-2.sh", "echo '  ﹣ a test'");
  await repository.run();
  const { output } = await repository.run("--summary");
  assert.match(output, /first +passed .*\n +a race struck/);
  assert.match(
    output,
    /part-1 +FAILED .*\n +it skipped tests\n +to repeat it: .*\npart-2 +FAILED/,
  );
});

test("a run keeps the seed of its first day until it starts over", async (t) => {
  const repository = new Repository(t);
  repository.write("first.sh", "echo $ONCEWIRE_SEED >seed; exit 1");
  const seedOf = async (...args) => {
    repository.write("seed", "");
    await repository.run("--only", "first", ...args);
    return repository.read("seed");
  };
  repository.setTime("2027-01-01T23:59:59Z");
  assert.equal(await seedOf(), "208190000");
  repository.setTime("2027-01-02T00:00:00Z");
  assert.equal(await seedOf(), "208190000");
  assert.equal(await seedOf("--again", "first"), "208190000");
  assert.equal(await seedOf("--again", "*"), "208200000");
});

test("the summary has the command that repeats a failure with its seed", async (t) => {
  const repository = new Repository(t);
  repository.write("first.sh", "printf 'no end of line'; exit 1");
  repository.env.ONCEWIRE_SEED = "seven";
  assert.match((await repository.run()).output, /must be a number/);
  repository.env.ONCEWIRE_SEED = "7";
  await repository.run("--only", "first");
  delete repository.env.ONCEWIRE_SEED;

  const { output } = await repository.run("--summary");
  const [, command] = /to repeat it: (.*)/.exec(output);
  repository.write("first.sh", "echo $ONCEWIRE_SEED");
  assert.equal(repository.shell(command), "7");
});

test("the real steps pass on the seeds of their date, and none of the next", (t) => {
  const repository = new Repository(t);
  repository.write(
    "tests/tools/full/steps",
    fs.readFileSync(repositoryFile("tests/tools/full/steps")),
  );
  // The steps are found among the repository's files, but they build and test nothing.
  repository.write(
    "bin/git",
    `#!/bin/sh\nPATH="${process.env.PATH}" exec git -C "${repositoryFile(".")}" "$@"`,
  );
  repository.write("tests/run", "#!/bin/sh");
  repository.write("bin/cargo", '#!/bin/sh\necho "$@"');
  repository.write("bin/node", "#!/bin/sh\necho seed $ONCEWIRE_SEED");
  repository.setTime("2027-01-01T12:00:00Z");
  const expected = {
    "worlds-0": /--seeds 5000 --from 208190000$/,
    "worlds-cluster-5000": /--seeds 5000 --from 208195000 --cluster$/,
    "worlds-regressions": /--seeds 1 --from 106\n.* --from 719\n/,
    "conformance-typescript": /seed 208190000$/,
    "conformance-typescript-2": /seed 208190001$/,
    "conformance-python": /seed 208190000$/,
    "python-fleet": /seed 208190000$/,
  };
  for (const [step, output] of Object.entries(expected)) {
    assert.match(repository.shell(`tests/tools/full/steps ${step}`), output);
  }
  assert.match(
    repository.shell("ONCEWIRE_SEED=7 tests/tools/full/steps worlds-0"),
    /--from 7$/,
  );
});

test("each real step has a name of its own", () => {
  const steps = repositoryFile("tests/tools/full/steps");
  const names = execFileSync(steps, { encoding: "utf8" }).trim().split("\n");
  assert.ok(names.includes("js-fleet"));
  assert.deepEqual(names, [...new Set(names)]);
});
