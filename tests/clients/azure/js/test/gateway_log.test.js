/** The harness itself: the check of a gateway's log, on which all other tests rely, and the timeout of its waits. */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, test } from "node:test";

import { Gateway } from "../../../../tools/js/gateway.js";
import { GatewayFault, GatewayLog } from "../../../../tools/js/gateway_log.js";
import { repositoryFile } from "../../../../tools/js/processes.js";
import { Reader } from "../../../../tools/js/reader.js";
import { fetchRest } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const ERROR = "2027-01-02T03:04:05.678901Z ERROR oncewire: broken";
const PANIC = "thread 'broken' panicked at src/lib.rs:1:1:";

const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-log-"));
after(() => rm(folder, { recursive: true }));

/** It prints `$LINE`, and then far more lines than a report shows. */
const FAKE_GATEWAY = path.join(folder, "gateway");
await writeFile(
  FAKE_GATEWAY,
  `#!/bin/sh
trap 'exit 0' TERM
echo "$LINE"
seq -f 'line %g' 5000
echo 'connection string: Endpoint=http://127.0.0.1;AccessKey=key'
while :; do sleep 0.05; done`,
  { mode: 0o755 },
);

/** Runs `work` with a stand-in for a test, and then its hooks. */
async function asTest(work) {
  const hooks = [];
  try {
    await work({ after: (hook) => hooks.push(hook) });
  } finally {
    for (const hook of hooks) await hook();
  }
}

/** Runs a test file that has `test`, `after`, `until`, and `start(t)` for a fake gateway. */
async function runTestFile(body, env) {
  const file = path.join(folder, "inner.test.js");
  const support = repositoryFile("tests/tools/js");
  await writeFile(path.join(folder, "package.json"), '{ "type": "module" }');
  await writeFile(
    file,
    `import { after, test } from "node:test";
    import { Gateway } from "${support}/gateway.js";
    import { until } from "${support}/waiting.js";
    const start = (t) => Gateway.start(t, { program: "${FAKE_GATEWAY}" });
    ${body}`,
  );
  const args = ["--test", "--test-reporter=spec", "--test-force-exit", file];
  return spawnSync(process.execPath, args, {
    env: { ...process.env, NODE_TEST_CONTEXT: undefined, ...env },
    encoding: "utf8",
  });
}

for (const [fault, LINE] of Object.entries({ ERROR, PANIC })) {
  for (const ending of ["stop", "kill"]) {
    test(`an early ${fault} fails the test after ${ending}()`, async () => {
      const running = asTest(async (t) => {
        const options = { program: FAKE_GATEWAY, env: { LINE } };
        const gateway = await Gateway.start(t, options);
        gateway.log.allowError(/something else/);
        await gateway[ending]();
      });
      await assert.rejects(running, {
        name: "GatewayFault",
        message: /broken/,
      });
    });
  }
}

test("an ERROR can be declared, but not a panic", (t) => {
  const log = new GatewayLog(t);
  log.allowError(/broken/);
  log.add(ERROR);
  log.check();
  log.add(PANIC);
  assert.throws(() => log.end(), GatewayFault);
});

const FORMATS = {
  text: {},
  colours: { env: { CLICOLOR_FORCE: "1", NO_COLOR: undefined } },
  JSON: { args: ["--log-format", "json"] },
};
for (const [format, options] of Object.entries(FORMATS)) {
  test(`a real gateway's ERROR is recognised in ${format}`, async (t) => {
    const gateway = await Gateway.start(t, { ...options, disk: true });
    await gateway.stop();
    const hub = path.join(gateway.dataFolder, "hubs/chat");
    await mkdir(hub, { recursive: true });
    await writeFile(path.join(hub, "meta"), "garbage".repeat(1_000));
    await gateway.launch();
    await fetchRest(gateway, "GET", "chat/audit");
    const error = /a hub can't be started/;
    await until("the error", () =>
      gateway.lines.some((line) => error.test(line)),
    );
    assert.throws(() => gateway.log.check(), GatewayFault);
    gateway.log.allowError(error);
  });
}

test("a panic in a command of the documentation fails the test", async () => {
  const running = asTest(async (t) => {
    const reader = await Reader.start(t);
    const script = `echo "${PANIC}" >&2; echo ready; sleep 600`;
    await reader.runPrinted(script).printed(/ready/);
  });
  await assert.rejects(running, GatewayFault);
});

test("a panic in a gateway that a file's tests share fails the file", async () => {
  const body = `await start({ after }); test("passes", () => {});`;
  const { status, stdout } = await runTestFile(body, { LINE: PANIC });
  assert.equal(status, 1, stdout);
  assert.match(stdout, /panicked at/);
});

test("only a failing test prints the log, also of its parent's or its file's gateway", async () => {
  const { stdout } = await runTestFile(`
    const fail = () => { throw new Error("on purpose"); };
    await start({ after });
    test("prints none", (t) => start(t));
    test("prints one", fail);
    test("prints two", (t) => start(t).then(fail));
    test("parent", (t) => start(t).then(() => t.test("prints two", fail)));`);
  assert.equal(stdout.match(/line 5000/g)?.length, 5, stdout);
});

test("ONCEWIRE_TEST_TIMEOUT_SECONDS ends a wait in vain, and must be a positive integer", async () => {
  const body = `test("waits", () => until("nothing", () => false));`;
  const outcomes = { 1: /timed out: nothing/, 0: /must be a positive integer/ };
  for (const [seconds, outcome] of Object.entries(outcomes)) {
    const env = { ONCEWIRE_TEST_TIMEOUT_SECONDS: seconds };
    const { stdout } = await runTestFile(body, env);
    assert.match(stdout, outcome);
  }
});
