/** The kit's command line, its reports, and its agreement with the specification. */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import {
  copyFile,
  mkdtemp,
  readdir,
  readFile,
  rm,
  writeFile,
} from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { describe, test } from "node:test";

import { Deployment } from "../tools/js/deployment.js";
import { binary, repositoryFile } from "../tools/js/processes.js";
import { until } from "../tools/js/waiting.js";
import { reference, runKit } from "./commands.js";
import { readRules } from "./kit/rules.js";
import { SCENARIOS } from "./scenarios/index.js";
import { goOffline } from "./world/steps.js";
import { CONFIG, World } from "./world/world.js";

const HELLO = `echo '{"event":"hello","features":[]}'`;

test("each rule has a scenario", () => {
  const tested = new Set(SCENARIOS.map(({ rule }) => rule));
  assert.deepEqual([...tested].sort(), [...readRules().keys()].sort());
});

/** By the arguments, the error. */
const BAD_ARGUMENTS = {
  "-- true": /--level is missing/,
  "--level 5 -- true": /--level takes a number from 1 to 4/,
  "--level 1 true": /put the adapter's command after --/,
  "--level 1 --rule 2.1 -- true": /level 1 has scenarios for 1\.1, 1\.2,/,
  "--level 1 --protocol xml -- true": /--protocol takes json or protobuf/,
  "--level 1 --fast -- true": /Unknown option '--fast'/,
  "--level 1 --gateway /none -- true": /\/none is no program/,
};

test("a bad argument is named, and the status is 2", async () => {
  for (const [args, error] of Object.entries(BAD_ARGUMENTS)) {
    const { status, output } = await runKit(args.split(" "));
    assert.match(output, error);
    assert.equal(status, 2);
  }
});

test("a copy of the kit that lacks a file has the status 2", async (t) => {
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-kit-"));
  t.after(() => rm(folder, { recursive: true }));
  const copy = path.join(folder, "run");
  await copyFile(repositoryFile("tests/conformance/run"), copy);
  const { status, stderr } = spawnSync(process.execPath, [copy]);
  assert.match(String(stderr), /the kit can't run: .*main\.js/);
  assert.equal(status, 2);
});

test("a rule that has no scenario for the adapter does not pass", async () => {
  const options = ["--level", 2, "--rule", "2.12"];
  const { status, output } = await runKit([...options, "--", ...reference(2)]);
  assert.match(output, /rule 2\.12 needs a feature/);
  assert.equal(status, 2);
});

test("an encoding that the adapter lacks is no failure of the client", async () => {
  const options = ["--level", 1, "--protocol", "protobuf"];
  const command = ["sh", "-c", `${HELLO}; cat`];
  const { status, output } = await runKit([...options, "--", ...command]);
  assert.match(output, /lacks the feature protobuf/);
  assert.equal(status, 2);
});

test("a transport that the adapter lacks is no failure of the client", async () => {
  const options = ["--level", 1, "--transport", "http"];
  const { status, output } = await runKit([...options, "--", ...reference(1)]);
  assert.match(output, /lacks the feature http/);
  assert.equal(status, 2);
});

/** By name, a shell script, and what the kit must say. */
const BAD_ADAPTERS = {
  crashes: ["echo oops >&2; exit 3", /ended with the status 3.*log: oops/s],
  "crashes and leaves a child": ["sleep 3600 & exit 3", /with the status 3/],
  // The daemon is outside the adapter's process group, and ends when its pipe is closed.
  "crashes and leaves a daemon": [
    "setsid sh -c 'while echo >&2; do sleep 1; done' & sleep 1; exit 3",
    /with the status 3/,
  ],
  "prints garbage": ["echo Welcome; cat", /not JSON .*: Welcome/],
  "has an unknown event": [`${HELLO}; echo null; cat`, /unknown event: null/],
  "leaves out a field": [
    `${HELLO}; echo '{"event":"session"}'; cat`,
    /an event without connectionId/,
  ],
};

/** Returns true if a running process has `text` in its command line. */
async function isInAnyCommand(text) {
  for (const name of await readdir("/proc")) {
    if (!/^\d+$/.test(name)) continue;
    // The process may have ended since.
    const command = await readFile(`/proc/${name}/cmdline`).catch(() => "");
    if (command.includes(text)) return true;
  }
  return false;
}

/** By signal, the kit's exit status. */
const SIGNALS = { HUP: 129, INT: 130, TERM: 143 };

describe("the kit", { concurrency: true }, () => {
  async function expectFailure(args, expected) {
    const rule = ["--level", 1, "--rule", "1.4", "--protocol", "json"];
    const { status, output } = await runKit([...rule, ...args]);
    assert.match(output, expected);
    assert.equal(status, 1);
  }

  for (const [name, [script, expected]] of Object.entries(BAD_ADAPTERS)) {
    test(`fails an adapter that ${name}`, () =>
      expectFailure(["--", "sh", "-c", script], expected));
  }

  test("fails an adapter that does not exist", () =>
    expectFailure(["--", "/none"], /can't be started: spawn \/none ENOENT/));

  // The kit would wait for the shell's child, if it did not end that too.
  test("fails an adapter that hangs", () =>
    expectFailure(
      ["--patience", 1, "--", "sh", "-c", "sleep 3600; true"],
      /timed out: waiting for the adapter's hello/,
    ));

  for (const [signal, expected] of Object.entries(SIGNALS)) {
    test(`leaves no file and no process after SIG${signal}`, async (t) => {
      const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-kit-"));
      t.after(() => rm(folder, { recursive: true }));
      // The command `start` comes once the gateway and the client's directory exist.
      const script = `${HELLO}; read start; kill -${signal} $PPID; sleep 3600; true`;
      // So the adapter's command line names the folder, as the gateway's does.
      const command = ["sh", "-c", script, folder];
      const args = ["--level", 1, "--rule", "1.1", "--", ...command];
      const { status } = await runKit(args, { env: { TMPDIR: folder } });
      assert.equal(status, expected);
      const haveEnded = async () => !(await isInAnyCommand(folder));
      await until("the end of the gateway and the adapter", haveEnded);
      assert.deepEqual(await readdir(folder), []);
    });
  }

  test("does not blame the client for a gateway's panic", async (t) => {
    const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-kit-"));
    t.after(() => rm(folder, { recursive: true }));
    const gateway = path.join(folder, "oncewire");
    const script = `#!/bin/sh\necho "panicked at start"\nexec "${binary("oncewire")}" "$@"`;
    await writeFile(gateway, script, { mode: 0o755 });
    const options = ["--level", 1, "--rule", "1.4", "--gateway", gateway];
    const { status, output } = await runKit([
      ...options,
      "--",
      ...reference(1, "1.4"),
    ]);
    assert.match(output, /panicked at start.*a fault of the gateway/s);
    assert.doesNotMatch(output, /FAIL/);
    assert.equal(status, 2);
  });

  for (const part of ["scenarios", "random"]) {
    test(`fails a client that uses a WebSocket in place of HTTP: ${part}`, async () => {
      const claimsHttp = `"$@" | sed -u 's/"features":\\[/&"http",/'`;
      const command = ["sh", "-c", claimsHttp, "sh", ...reference(1)];
      const only = part === "random" ? ["--only", part] : ["--rule", "1.2"];
      const options = ["--level", 1, "--protocol", "json", ...only];
      const args = [...options, "--transport", "http", "--", ...command];
      const { status, output } = await runKit(args);
      assert.match(output, /has opened a WebSocket/);
      assert.equal(status, 1);
    });
  }

  test("names a broken rule, and shows the frames", () =>
    expectFailure(
      ["--", ...reference(1, "1.4")],
      /^FAIL 1\.4 .*Rule 1\.4: Drop a `message`.*← \{"sequenceId":1,/ms,
    ));

  test("runs a relative command in the current directory", async () => {
    const args = ["--level", 1, "--rule", "1.6", "--", "node", "adapter.js", 1];
    const cwd = repositoryFile("tests/conformance/reference");
    const { status, output } = await runKit(args, { cwd });
    assert.match(output, /5 passed, 0 failed/);
    assert.equal(status, 0);
  });
});

describe("a world passes a client that", { concurrency: true }, () => {
  async function startWorld(t) {
    const deployment = await Deployment.start(t, 1, { toml: CONFIG });
    const world = new World(deployment, "ada", 1);
    await world.prepare(t, reference(2), { level: 2, showsFrames: true });
    await world.start({});
    return world;
  }

  test("has a pool of connections, and shows its refused attempts", async (t) => {
    const world = await startWorld(t);
    await world.intercept(() => {});
    await world.settle();
    const attempt = /→ GET \S*awps_connection_id.*\n.*← 502, by the kit/;
    assert.match(world.trace.join("\n"), attempt);
  });

  test("fails an unsent publish when it stops", async (t) => {
    const world = await startWorld(t);
    goOffline(world);
    await world.until("an attempt to resume", () => world.link.refused > 0);
    world.application.publish(world.groups[0]);
    await world.close();
    assert.match(world.trace.join("\n"), /the publish of \d+ is Stopped/);
  });
});
