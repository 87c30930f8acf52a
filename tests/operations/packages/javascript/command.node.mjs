/** The `oncewire` command is a script that runs the program. Users should notice no difference. */
import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { checkLog, until } from "./support.mjs";

const COMMAND = "node_modules/.bin/oncewire";
const SERVE = ["serve", "--listen=127.0.0.1:0", "--store=memory"];

/** With these settings, a stop takes long enough for a second signal to arrive. */
const SLOW_STOP = { ONCEWIRE_CONFIG: "slow-stop.toml" };
writeFileSync(SLOW_STOP.ONCEWIRE_CONFIG, "drain_delay_seconds = 2");

const PRINT_PID = ["sh", "-c", 'echo "command=$$"; exec "$@"', "sh"];

const commandPidOf = (gateway) =>
  Number(/command=(\d+)/.exec(gateway.output)[1]);
const pidOf = (gateway) => Number(/pid=(\d+)/.exec(gateway.output)[1]);

/** Runs a gateway with `command`, and waits until it is ready. */
async function serve(t, command = [COMMAND], settings = {}) {
  const [program, ...args] = [...command, ...SERVE];
  const env = {
    ...process.env,
    ONCEWIRE_ACCESS_KEY: "k".repeat(32),
    ...settings,
  };
  const child = spawn(program, args, { env });
  const gateway = { child, output: "", ended: once(child, "close") };
  t.after(() => {
    child.kill();
    checkLog(t, gateway.output);
  });
  for (const stream of [child.stdout, child.stderr]) {
    stream.on("data", (text) => (gateway.output += text));
  }
  await until(() => /ready/.test(gateway.output));
  return gateway;
}

test("it has the program's exit code and output", () => {
  const { status, stderr } = spawnSync(COMMAND, ["nonsense"], {
    encoding: "utf8",
  });
  assert.equal(status, 2);
  assert.match(stderr, /unrecognized subcommand/);
});

for (const signal of ["SIGTERM", "SIGINT"]) {
  test(`${signal} stops the gateway in order, and SIGHUP does not`, async (t) => {
    const gateway = await serve(t);
    gateway.child.kill("SIGHUP");
    await until(() => /SIGHUP/.test(gateway.output));
    gateway.child.kill(signal);
    assert.deepEqual(await gateway.ended, [0, null]);
    assert.match(gateway.output, /stopped/);
  });
}

test("Ctrl-C in a terminal reaches the gateway only once", async (t) => {
  const inTerminal =
    "import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";
  const gateway = await serve(
    t,
    ["python3", "-c", inTerminal, ...PRINT_PID, COMMAND],
    SLOW_STOP,
  );
  // Two signals in quick succession count as one, so the command must get its own late.
  const command = commandPidOf(gateway);
  process.kill(command, "SIGSTOP");
  gateway.child.stdin.write("\x03");
  await until(() => /shutting down/.test(gateway.output));
  await sleep(1_000);
  process.kill(command, "SIGCONT");
  assert.deepEqual(await gateway.ended, [0, null], gateway.output);
});

test("it ends with the signal that has killed the program", async (t) => {
  const gateway = await serve(t);
  process.kill(pidOf(gateway), "SIGKILL");
  assert.deepEqual(await gateway.ended, [null, "SIGKILL"]);
});

const lacksDumbInit = spawnSync("dumb-init", ["--version"]).status !== 0;

test(
  "one SIGTERM under dumb-init does not skip the drain",
  { skip: lacksDumbInit },
  async (t) => {
    for (let round = 0; round < 10; round++) {
      const gateway = await serve(
        t,
        ["dumb-init", ...PRINT_PID, COMMAND],
        SLOW_STOP,
      );
      // The kernel merges pending signals, so the command must wait until the gateway has taken the first.
      process.kill(commandPidOf(gateway), "SIGSTOP");
      const signalledAt = performance.now();
      gateway.child.kill("SIGTERM");
      await until(() => /shutting down/.test(gateway.output));
      process.kill(commandPidOf(gateway), "SIGCONT");
      const [code] = await gateway.ended;
      if (code === 0) return;
      // A round shows nothing if a slow machine has delayed the repeat by a second.
      assert.ok(performance.now() - signalledAt >= 1_000, gateway.output);
    }
    assert.fail("no gateway has finished its drain");
  },
);

for (const signal of ["SIGTERM", "SIGKILL"]) {
  test(`the gateway stops in order when ${signal} ends npx`, async (t) => {
    const gateway = await serve(t, ["npx", "oncewire"]);
    gateway.child.kill(signal);
    await until(() => /stopped$/m.test(gateway.output));
    await gateway.ended;
  });
}

for (const command of [[COMMAND], ["npx", "oncewire"]]) {
  test(`with nohup, ${command.join(" ")} outlives its shell`, async (t) => {
    const shell = ["sh", "-c", 'nohup "$@" & read line', "sh"];
    // The shell itself may descend from an npx.
    const inherited = {
      npm_lifecycle_event: "npx",
      npm_lifecycle_script: "zx",
    };
    const gateway = await serve(t, [...shell, ...command], inherited);
    gateway.child.stdin.end();
    await once(gateway.child, "exit");
    await sleep(1_000);
    assert.doesNotMatch(gateway.output, /shutting down/);
    process.kill(pidOf(gateway));
    await gateway.ended;
  });
}
