/**
 * A gateway's output. A panic in it fails the test, and so does an ERROR that the test has not declared.
 * tests/operations/packages copies this file, so it imports only Node's modules.
 */
import { afterEach } from "node:test";
import { stripVTControlCharacters } from "node:util";

const PANIC = /panicked at/;
/** In text and in JSON. The timestamp tells it from the errors of other programs that share the gateway's output. */
const ERROR = /\dZ +ERROR |"level":"ERROR"/;

const PRINTED_LINES_MAX = 200;

/** The logs that have not ended. */
const open = new Set();

export class GatewayFault extends Error {
  name = "GatewayFault";
}

export class GatewayLog {
  lines = [];
  #name;
  #testName;
  /** The panics and ERRORs. A test may empty `lines`. */
  #suspects = [];
  #allowedErrors = [];

  /** The log is printed if `t` or one of its subtests fails. If `t` has no `fullName`, it is printed when any test fails. */
  constructor(t, name = "the gateway") {
    this.#name = name;
    this.#testName = t.fullName;
    open.add(this);
  }

  /** Takes one or more whole lines. */
  add(text) {
    for (const line of text.split("\n")) {
      this.lines.push(line);
      const plain = stripVTControlCharacters(line);
      if (PANIC.test(plain) || ERROR.test(plain)) this.#suspects.push(plain);
    }
  }

  /** Allows the ERRORs that match, earlier ones too. It does not demand one, and never allows a panic. */
  allowError(pattern) {
    this.#allowedErrors.push(new RegExp(pattern));
  }

  /** Throws a `GatewayFault` if there has been a panic or an undeclared ERROR. */
  check() {
    if (this.#faults().length > 0) throw new GatewayFault(this.toString());
  }

  /** The last check. Call it when the process has ended and all its output is read. */
  end() {
    open.delete(this);
    this.check();
  }

  /** The faults, however early they came, and the end of the log. */
  toString() {
    const report = [];
    const faults = this.#faults();
    if (faults.length > 0) {
      report.push(`${this.#name} logged a panic or an undeclared ERROR:`);
      report.push(...faults.slice(0, PRINTED_LINES_MAX));
    }
    report.push(`the log of ${this.#name} ends with:`);
    report.push(...this.lines.slice(-PRINTED_LINES_MAX));
    return report.join("\n");
  }

  belongsTo(t) {
    if (this.#testName === undefined) return true;
    return `${t.fullName} > `.startsWith(`${this.#testName} > `);
  }

  #faults() {
    return this.#suspects.filter((line) => {
      if (PANIC.test(line)) return true;
      return !this.#allowedErrors.some((pattern) => pattern.test(line));
    });
  }
}

function printLogsIfFailed(t) {
  if (t.passed) return;
  for (const log of open) {
    if (log.belongsTo(t) && log.lines.length > 0) t.diagnostic(log.toString());
  }
}

// One hook for all tests, because a test's own `after` hook can't see that a subtest, or another test that shares its
// gateway, has failed. Only test files get it: elsewhere, as in the conformance kit, it would start Node's reporter.
const isTestFile = process.argv[1]?.endsWith(".test.js");
if (isTestFile) afterEach(printLogsIfFailed);
