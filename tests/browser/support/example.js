/** Runs an example with a command of its tutorial, and opens its page in Chromium. */
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, readdir, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import readline from "node:readline";

import { chromium } from "playwright-core";

import { GatewayLog } from "../../tools/js/gateway_log.js";
import { freePort } from "../../tools/js/ports.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { PATIENCE_MS, until, within } from "../../tools/js/waiting.js";
import { chromiumPath, FLAGS } from "./browser.js";

/** True for Chromium's report of a failed socket, or of a failed probe, which the client sends after several of those. */
function isAboutAbsentGateway(message) {
  if (message.text().startsWith("WebSocket connection to")) return true;
  const isProbe = message.location().url.includes("/client/hubs/");
  return isProbe && message.text().includes("net::ERR_");
}

export class RunningExample {
  output = "";
  pageErrors = [];

  /** Runs a shell command in a process group of its own, as a terminal does. It is ended after test `t`. */
  static async start(t, command, variables = {}) {
    const example = new this();
    example.log = new GatewayLog(t, "the example");
    t.after(() => example.#cleanUp());
    await example.#start(command, variables);
    return example;
  }

  async #start(command, variables) {
    const port = await freePort();
    this.origin = `http://127.0.0.1:${port}`;
    this.folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-tests-"));
    const env = {
      ...process.env,
      ONCEWIRE_BIN_DIR: path.dirname(binary("oncewire")),
      PORT: port,
      TMPDIR: this.folder,
      ...variables,
    };
    this.child = spawn("bash", ["-c", command], {
      cwd: repositoryFile("."),
      env,
      detached: true,
    });
    // All its processes share its output, so this waits until none is left.
    this.ended = once(this.child, "close");
    for (const stream of [this.child.stdout, this.child.stderr]) {
      stream.on("data", (text) => (this.output += text));
      readline
        .createInterface({ input: stream })
        .on("line", (line) => this.log.add(line));
    }
    await until(
      "the example's address",
      () => this.output.includes(`Open ${this.origin}`) || !this.#isRunning,
      4 * PATIENCE_MS,
    );
    assert.ok(this.#isRunning, this.output);
    this.browser = await chromium.launch({
      executablePath: chromiumPath(),
      args: FLAGS,
    });
  }

  get #isRunning() {
    return this.child.exitCode === null && this.child.signalCode === null;
  }

  /** The ids of the processes that were started under this name, oldest first. */
  processes(name) {
    return [
      ...this.output.matchAll(new RegExp(`^${name}: process (\\d+)`, "gm")),
    ].map(([, id]) => Number(id));
  }

  /** Opens the page, with cookies of its own. */
  async open(contextOptions) {
    const context = await this.browser.newContext({
      baseURL: this.origin,
      ...contextOptions,
    });
    context.setDefaultTimeout(PATIENCE_MS);
    const page = await context.newPage();
    page.on("pageerror", (error) => this.pageErrors.push(error.stack));
    page.on("console", (message) => {
      if (message.type() === "error" && !isAboutAbsentGateway(message))
        this.pageErrors.push(message.text());
    });
    await page.goto("/");
    return page;
  }

  /** Presses Ctrl-C, and returns the exit status and the data folders that are left. */
  async interrupt() {
    await this.browser?.close();
    if (this.#isRunning) process.kill(-this.child.pid, "SIGINT");
    const [status] = await within(
      "the end of the example's processes",
      this.ended,
    );
    return {
      status,
      left: (await readdir(this.folder)).filter((name) =>
        name.startsWith("oncewire-"),
      ),
    };
  }

  async #cleanUp() {
    await this.interrupt();
    await rm(this.folder, { recursive: true, force: true });
    this.log.end();
  }
}
