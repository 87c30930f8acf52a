/** What a world and a scenario have in common: a trace, and failures that end the next wait. */
import assert from "node:assert/strict";

import { PATIENCE_MS, until } from "../../tools/js/waiting.js";

export class Trial {
  /** Lines for the report of a failure. */
  trace = [];
  /** What has gone wrong in callbacks. */
  failures = [];
  #startedAt = performance.now();
  #patienceMs;

  /** A wait fails after `patienceMs`. */
  constructor(patienceMs = PATIENCE_MS) {
    this.#patienceMs = patienceMs;
  }

  note(text) {
    const seconds = (performance.now() - this.#startedAt) / 1_000;
    this.trace.push(`${seconds.toFixed(3).padStart(8)} ${text}`);
  }

  /** Makes the next wait or check fail. */
  fail(text) {
    this.note(`FAILURE: ${text}`);
    this.failures.push(text);
  }

  /** Runs a callback's code, whose exceptions would otherwise reach no test. */
  guard(action) {
    try {
      action();
    } catch (error) {
      this.fail(error.message);
    }
  }

  /** Waits for a condition, but not after a failure. Returns its value. */
  until(what, condition) {
    const check = () => {
      assert.ok(this.failures.length === 0, this.failures[0]);
      return condition();
    };
    return until(`waiting for ${what}`, check, this.#patienceMs);
  }
}
