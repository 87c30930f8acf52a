#!/usr/bin/env node
// The `oncewire` command: runs the program, passes signals on to it, and ends
// as it does.
"use strict";
const { spawn } = require("node:child_process");
const { readFileSync } = require("node:fs");
const { isatty } = require("node:tty");

const { binaryPath } = require("./binary.js");

const SIGNALS = ["SIGHUP", "SIGINT", "SIGTERM"];

/**
 * Matches what npx or `npm run` executes, if that is this command and not a
 * background job. Other programs pass the variable on to their children, which
 * may be meant to outlive them, as with `nohup oncewire serve &`.
 */
const FOREGROUND_SCRIPT = /^["']?oncewire["']?( [^&]*)?$/;

const NPM_CHECK_MS = 200;

function fail(error) {
  console.error(`oncewire: ${error.message}`);
  process.exit(1);
}

/**
 * Returns the parent of the process `pid` if that is a `sh -c`. Without /proc it
 * returns nothing, but the shell of macOS replaces itself with its command.
 */
function parentOfShell(pid) {
  try {
    const args = readFileSync(`/proc/${pid}/cmdline`, "utf8").split("\0");
    if (args[1] !== "-c") return undefined;
    const status = readFileSync(`/proc/${pid}/status`, "utf8");
    return /^PPid:\s*(\d+)/m.exec(status)[1];
  } catch {
    return undefined;
  }
}

/**
 * Calls `onEnd` if npm has started this command, and ends before it. npm signals
 * only the shell between the two, and Debian's passes no signal on. Returns the
 * timer that watches.
 */
function watchNpm(onEnd) {
  const script = process.env.npm_lifecycle_script ?? "";
  if (!FOREGROUND_SCRIPT.test(script)) return undefined;
  const parent = process.ppid;
  const grandparent = parentOfShell(parent);
  const timer = setInterval(() => {
    // A process gets a new parent when its own has ended.
    if (process.ppid !== parent || parentOfShell(parent) !== grandparent) {
      clearInterval(timer);
      onEnd();
    }
  }, NPM_CHECK_MS);
  return timer.unref();
}

function run() {
  const isInTerminal = [0, 1, 2].some(isatty);
  let child;
  const watch = watchNpm(() => child.kill("SIGTERM"));
  for (const signal of SIGNALS) {
    process.on(signal, () => {
      // The end of npm must not cut short a stop that has already begun.
      if (signal !== "SIGHUP") clearInterval(watch);
      // A terminal sends Ctrl-C to the program too.
      if (signal === "SIGINT" && isInTerminal) return;
      child.kill(signal);
    });
  }
  child = spawn(binaryPath(), process.argv.slice(2), { stdio: "inherit" });
  child.on("error", fail);
  child.on("exit", (code, signal) => {
    process.exitCode = code ?? 1;
    if (signal === null) return;
    process.removeAllListeners(signal);
    process.kill(process.pid, signal);
  });
}

try {
  run();
} catch (error) {
  fail(error);
}
