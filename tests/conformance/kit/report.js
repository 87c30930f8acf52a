/** What the kit prints. */
import { mkdtempSync, writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";

import { readRules } from "./rules.js";

/** Of a longer trace, only the end is printed. */
const TRACE_LINES_MAX = 80;

export class Report {
  #options;
  #rules = readRules();
  #passedCount = 0;
  #failedNames = [];
  #folder;

  constructor(options) {
    this.#options = options;
  }

  get hasFailures() {
    return this.#failedNames.length > 0;
  }

  pass({ name }, trace) {
    this.#passedCount++;
    console.log(`ok   ${name}`);
    if (this.#options.isVerbose) print(trace);
  }

  /** `repeat` has the options that run the test again. */
  fail({ name, rule, repeat }, trace, error) {
    this.#failedNames.push(name);
    console.log(`FAIL ${name}`);
    print(error.message.split("\n"));
    if (rule) print([`Rule ${rule}: ${this.#rules.get(rule)}`]);
    if (repeat) print([`To repeat it, add: ${repeat}`]);
    if (trace.length > TRACE_LINES_MAX) {
      print([`The whole trace is in ${this.#save(trace)}. It ends with:`]);
    }
    print(trace.slice(-TRACE_LINES_MAX));
    console.log();
  }

  /** Returns true if all has passed. */
  finish() {
    const { level } = this.#options;
    const seconds = Math.round(performance.now() / 1_000);
    const counts = `${this.#passedCount} passed, ${this.#failedNames.length} failed`;
    console.log(`\nLevel ${level}: ${counts}, in ${seconds} s`);
    print(this.#failedNames);
    return !this.hasFailures;
  }

  #save(trace) {
    this.#folder ??= mkdtempSync(path.join(os.tmpdir(), "oncewire-traces-"));
    const file = path.join(this.#folder, `${this.#failedNames.length}.txt`);
    writeFileSync(file, `${trace.join("\n")}\n`);
    return file;
  }
}

function print(lines) {
  for (const line of lines) console.log(`     ${line}`);
}
