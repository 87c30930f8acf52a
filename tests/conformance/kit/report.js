/** What the kit prints. */
import { mkdtempSync, writeFileSync } from "node:fs";
import path from "node:path";

import { readRules } from "./rules.js";
import { SYSTEM_TMPDIR } from "./temporary.js";

/** Of a longer trace, only the end is printed. */
const TRACE_LINES_MAX = 80;

/** The random test sees only the result of a mistake. By its verdict, these are the promise and its rules. */
const SUSPECTS = [
  [/has \S+ (twice|too late)/, "Reading once and in order", "1.4 3.1 3.5"],
  [
    /has missed \d|a new message for/,
    "Missing nothing without a gap",
    "1.6 1.15 1.16 3.1 3.2 3.5 3.6 3.7 3.9 4.4 4.5 4.6 4.8",
  ],
  [
    /, or a gap|" without a gap/,
    "Every message or a gap",
    "1.19 1.20 2.13 3.10 4.10",
  ],
  [/a gap without a cause/, "Reporting no false gap", "1.4 1.16 3.2 3.4 3.7"],
  [
    /published twice|overtaken/,
    "Publishing once and in order",
    "1.7 1.9 1.12 1.15 2.4 2.5 2.6 2.7",
  ],
  [/the publish of/, "A true outcome", "1.8 1.12 1.15 2.3 2.4 2.5 2.7"],
  [/lost for no reason/, "Keeping the session", "1.5 1.11 1.13 1.18 4.2"],
];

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
    else print(this.#suspectsOf(error.message));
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

  #suspectsOf(verdict) {
    const isInLevel = (rule) => Number.parseInt(rule) <= this.#options.level;
    const lines = [];
    for (const [pattern, promise, rules] of SUSPECTS) {
      if (!pattern.test(verdict)) continue;
      const numbers = rules.split(" ").filter(isInLevel).join(", ");
      lines.push(`${promise} depends on these rules: ${numbers}`);
    }
    return lines;
  }

  #save(trace) {
    this.#folder ??= mkdtempSync(path.join(SYSTEM_TMPDIR, "oncewire-traces-"));
    const file = path.join(this.#folder, `${this.#failedNames.length}.txt`);
    writeFileSync(file, `${trace.join("\n")}\n`);
    return file;
  }
}

function print(lines) {
  for (const line of lines) console.log(`     ${line}`);
}
