/** One process of an adapter. */
import { spawn } from "node:child_process";
import readline from "node:readline";

/** By event, the type of each field that it always has. */
const FIELDS = {
  hello: {},
  session: { connectionId: "string" },
  outcome: { outcome: "string" },
  message: {},
  gap: {},
  ready: { reader: "string" },
  ended: { reader: "string" },
  job: { text: "string" },
  completed: { text: "string" },
};

/** After the adapter's exit, how long its output is read if a process outside its group keeps the pipes open. */
const DRAIN_MS = 2_000;

const running = new Set();
process.on("exit", () => {
  for (const adapter of running) adapter.kill();
});
// An adapter has a process group of its own, which Ctrl-C does not reach.
process.on("SIGHUP", () => process.exit(129));
process.on("SIGINT", () => process.exit(130));
process.on("SIGTERM", () => process.exit(143));

export class Adapter {
  /** Those of its `hello`. */
  features;
  /** True once the trial has begun to end it. */
  isStopping = false;
  /** True if it may end by itself, with any status. */
  mayEnd = false;
  #trial;
  #child;
  #ended;

  /** Starts `command`, a list of words. `onEvent(event, adapter)` gets the events after `hello`. */
  constructor(trial, [program, ...args], onEvent) {
    this.#trial = trial;
    // The command may be a wrapper, such as `go run`, whose children must end with it.
    const child = spawn(program, args, { detached: true });
    this.#child = child;
    running.add(this);
    child.stdin.on("error", () => {});
    child.on("error", ({ message }) => {
      trial.fail(`the adapter can't be started: ${message}`);
    });
    readline.createInterface(child.stderr).on("line", (line) => {
      trial.note(`  log: ${line}`);
    });
    readline.createInterface(child.stdout).on("line", (line) => {
      trial.guard(() => this.#onLine(line, onEvent));
    });
    child.on("exit", () => this.#endChildren());
    this.#ended = new Promise((resolve) => {
      child.on("close", (code, signal) => resolve(this.#onEnd(code, signal)));
    });
  }

  /** Waits for `hello`. */
  greeted() {
    return this.#trial.until("the adapter's hello", () => this.features);
  }

  tell(command, fields) {
    this.#child.stdin.write(`${JSON.stringify({ do: command, ...fields })}\n`);
  }

  /** Like `kill`, this waits until all of its events are read. */
  stop(endSession, throws) {
    this.isStopping = true;
    this.tell("stop", { endSession, throws });
    const hasEnded = () => !running.has(this);
    return this.#trial.until("the adapter's exit after stop", hasEnded);
  }

  kill() {
    this.isStopping = true;
    if (running.has(this)) this.#killGroup();
    return this.#ended;
  }

  #killGroup() {
    try {
      process.kill(-this.#child.pid, "SIGKILL");
    } catch {
      // It has just ended, or has never started.
    }
  }

  /** A child has the adapter's pipes, and `close` waits for their end. */
  #endChildren() {
    this.#killGroup();
    const closePipes = () => {
      this.#child.stdout.destroy();
      this.#child.stderr.destroy();
    };
    // Timers run before reads. After a stall, `setImmediate` lets the last events in first.
    setTimeout(() => setImmediate(closePipes), DRAIN_MS).unref();
  }

  #onLine(line, onEvent) {
    const event = parseEvent(line);
    if (event.event === "hello") {
      this.features = event.features;
      return;
    }
    if (!this.features) throw new Error("the first event must be hello");
    onEvent(event, this);
  }

  #onEnd(code, signal) {
    running.delete(this);
    if (this.mayEnd || (this.isStopping && !code)) return;
    const cause = signal ?? `the status ${code}`;
    this.#trial.fail(`the adapter has ended with ${cause}`);
  }
}

function parseEvent(line) {
  const refuse = (problem) => {
    throw new Error(`the adapter wrote ${problem}: ${line.slice(0, 200)}`);
  };
  let event;
  try {
    event = JSON.parse(line, (_, value) => value ?? undefined);
  } catch {
    refuse("a line that is not JSON (logs belong on standard error)");
  }
  if (!Object.hasOwn(FIELDS, event?.event)) refuse("an unknown event");
  if (event.event === "hello" && !Array.isArray(event.features)) {
    refuse("a hello without a list of features");
  }
  for (const [name, type] of Object.entries(FIELDS[event.event])) {
    if (typeof event[name] !== type) refuse(`an event without ${name}`);
  }
  return event;
}
