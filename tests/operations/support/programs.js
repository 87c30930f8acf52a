/**
 * Outside programs, such as nginx and Prometheus: finding them, running them, and ending them with the test.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import net from "node:net";
import os from "node:os";
import path from "node:path";

import { GatewayLog } from "../../tools/js/gateway_log.js";
import { repositoryFile, startCommand } from "../../tools/js/processes.js";
import { until, within } from "../../tools/js/waiting.js";

/** Debian puts servers into sbin, which is not on a user's path. `tests/run` fills the last folder. */
const FOLDERS = [
  ...process.env.PATH.split(path.delimiter),
  "/usr/sbin",
  repositoryFile("target/operations/tools/bin"),
];

/** The path of a program, or undefined if it is not installed. */
export function program(name) {
  return FOLDERS.map((folder) => path.resolve(folder, name)).find(existsSync);
}

/** Options for `test` that skip it, with the reason, unless all these programs are installed. */
export function needs(...names) {
  const missing = names.filter((name) => !program(name));
  return missing.length > 0
    ? { skip: `not installed: ${missing.join(", ")}` }
    : {};
}

const cleanups = new WeakMap();

/** Like `t.after`, but the last one runs first: a program ends before its folder is removed. */
export function defer(t, cleanup) {
  if (!cleanups.has(t)) {
    cleanups.set(t, []);
    t.after(async () => {
      const errors = [];
      for (const next of cleanups.get(t).reverse())
        await Promise.resolve()
          .then(next)
          .catch((error) => errors.push(error));
      if (errors.length > 0) throw errors[0];
    });
  }
  cleanups.get(t).push(cleanup);
}

/** An empty folder that is removed after test `t`. */
export async function temporaryFolder(t) {
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-operations-"));
  defer(t, () => rm(folder, { recursive: true, force: true }));
  return folder;
}

let addresses = 0;

/**
 * A loopback address that no other test uses, for a program that can't pick a free port itself. It is made from the
 * process id, so fixed ports below 32768 are safe on it.
 */
export function ownAddress() {
  assert.ok(++addresses < 255, "one test file has used all its addresses");
  return `127.${1 + ((process.pid >> 8) % 254)}.${process.pid & 255}.${addresses}`;
}

/** Runs a program to its end and returns `{ code, stdout, stderr }`. With `check`, any code but 0 fails the test. */
export async function run(name, args, { env, input, check = true } = {}) {
  const output = { stdout: "", stderr: "" };
  const onLine = (stream, line) => (output[stream] += `${line}\n`);
  const { child, ended } = startCommand(program(name) ?? name, args, {
    env,
    onLine,
  });
  child.stdin.end(input);
  const { code, signal } = await ended;
  assert.doesNotMatch(output.stderr, /panicked at/);
  if (check)
    assert.equal(
      code ?? signal,
      0,
      `${name} ${args.join(" ")}\n${output.stdout}${output.stderr}`,
    );
  return { code, ...output };
}

/**
 * A program that runs until it is stopped, at the latest after test `t`. `lines` is its output.
 * Any program may be a gateway or wrap one, so the `log` of each is checked.
 */
export class Daemon {
  constructor(t, name, args, { env } = {}) {
    this.name = name;
    this.log = new GatewayLog(t, path.basename(name));
    this.lines = this.log.lines;
    const { child, ended } = startCommand(program(name) ?? name, args, {
      env,
      onLine: (_, line) => this.log.add(line),
    });
    this.child = child;
    this.ended = ended.then((end) => (this.end = end));
    defer(t, () => this.stop().finally(() => this.log.end()));
  }

  /** Waits for `condition`. Fails with the program's output if the program ends first, or if it takes too long. */
  async until(what, condition) {
    try {
      return await until(
        what,
        async () =>
          (await condition()) ||
          assert.ok(!this.end, `it ended before: ${what}`),
      );
    } catch (error) {
      assert.fail(
        `${this.name}: ${error.message}\n${this.lines.slice(-50).join("\n")}`,
      );
    }
  }

  /** Waits for a line of output and returns the match. */
  says(pattern) {
    return this.until(`a line like ${pattern}`, () =>
      this.lines.find((line) => pattern.test(line))?.match(pattern),
    );
  }

  /** Waits until it accepts connections. */
  listens(host, port) {
    return this.until(
      `a listener at ${host}:${port}`,
      () =>
        new Promise((resolve) => {
          const socket = net
            .connect(port, host, () => resolve(socket.destroy()))
            .on("error", () => resolve(false));
        }),
    );
  }

  /** Sends a signal, waits for the end, and returns `{ code, signal }`. */
  async stop(signal = "SIGTERM") {
    this.child.kill(signal);
    return within(`the end of ${this.name}`, this.ended).finally(() =>
      this.child.kill("SIGKILL"),
    );
  }
}
