/** A world of the TypeScript client's random test, whose client is `application.py`: a real process with a store on disk. */
import assert from "node:assert/strict";
import { fileURLToPath } from "node:url";

import { Dice } from "../../../typescript/test/random/dice.js";
import { World } from "../../../typescript/test/random/world.js";
import { until, within } from "../../../typescript/test/support/scene.js";
import { Folder, kill, serve } from "./support.js";

const APPLICATION = fileURLToPath(new URL("application.py", import.meta.url));

export class PythonWorld extends World {
  /** What `World` and the steps use of a client. It outlasts the processes, so their publishes must be in one order. */
  client = {
    connectionId: undefined,
    publish: (group, { json }) => this.#publish(group, json),
    close: () => this.stop("close"),
  };
  /** The groups whose readers hang with a message in hand. */
  hanging = new Set();
  /** An outcome may be unknown only after this, or after a refusal that was lost with its session. */
  hasLostTombstone = false;
  /** A method of the Python client, which the next publishes use. */
  method = "enqueue";
  #options;
  #folder;
  #routeAddress;
  #process;
  /** By id, the messages that may be in the queue: the `answer` to each call, and `resolve`, which takes its outcome. */
  #queued = new Map();
  #idsByKey = new Map();
  #problems = [];
  /** While this is set, it gets the path of each of the client's connections, which then fail. */
  #onIntercepted;

  /** `form` is the name of the client's class, and `bug` that of a function in `bugs.py`. */
  constructor(hub, gateways, name, seed, { form, bug = "" }) {
    super(hub, gateways[0], name, seed);
    this.#options = { gateways, form, bug };
  }

  async startApplication(t) {
    this.t = t;
    this.#folder = await Folder.create(t);
    this.#routeAddress = await serve(t, this.route.getUrl);
    await this.#balance(t);
    for (const group of this.groups) {
      const name = `the reader of ${group}`;
      this.handles.push({ name, group });
      this.record({ event: "open", reader: name, group, handle: true });
    }
    this.restart();
    await this.until("the joins", () =>
      this.handles.every((one) => one.isOwed),
    );
  }

  get isRunning() {
    return this.#process?.isStopping === false;
  }

  /** Starts the next process, unless one is running. */
  restart() {
    if (this.isRunning) return;
    this.note("the application starts");
    const { form, bug } = this.#options;
    const route = `http://${this.#routeAddress}`;
    const args = [APPLICATION, form, "store.db", route, ...this.groups];
    const program = this.#folder.python(args, {
      env: { BUG: bug, IS_FIRST_RUN: this.#process ? "" : "1" },
      onLine: (stream, line) => this.#onLine(stream, line),
    });
    const process = { ...program, isStopping: false, answers: [] };
    process.ended = program.ended.then(({ code }) => {
      if (code) this.#problems.push(`the application has ended with ${code}`);
    });
    this.#process = process;
    process.started = this.#ask("hang", null);
    for (const reader of this.handles) reader.mayRepeat = true;
  }

  /** Kills the process, or with any other `way` lets it close its client, which keeps the session. */
  async stop(way) {
    if (!this.isRunning) return;
    this.note(`the application stops by ${way}`);
    this.#process.isStopping = true;
    if (way === "kill") await kill(this.#process);
    else this.#process.child.stdin.end();
    await within("the application's end", this.#process.ended);
  }

  /** Makes the readers stop `"before"` or `"after"` they report their next message, or with `null`, go on. */
  async hang(where) {
    this.note(`the readers hang: ${where}`);
    this.hanging.clear();
    if (this.isRunning) await this.#ask("hang", where);
  }

  /** This follows each step. It waits for Python to start, or the next faults would find no client. */
  async send(...args) {
    await within("the application's start", this.#process.started);
    return super.send(...args);
  }

  /** The Python client has no `noEcho`. */
  publish(group, bytes) {
    super.publish(group, bytes, false);
  }

  /** Keeps the client from the gateways, until `action` has run with the path of its next connection. */
  async intercept(action) {
    const next = new Promise((resolve) => (this.#onIntercepted = resolve));
    this.link.cut();
    this.link.mend();
    await action(await within("the client's next connection", next));
    this.#onIntercepted = undefined;
  }

  async settle() {
    this.link.mend();
    this.route.mend();
    await this.#restoreRights();
    this.restart();
    await this.hang(null);
    const failed = await within("the flush", this.#ask("flush"));
    assert.deepEqual(this.#problems, []);
    const mayBeUnknown = this.hasLostTombstone || this.hasChangedRights;
    for (const [id, { answer, resolve }] of this.#queued) {
      let outcome = failed[id] ?? "acknowledged";
      // Without such a cause, a `publish` has only timed out, and its message has stayed in the queue.
      if (mayBeUnknown && answer === "OutcomeUnknown") outcome = answer;
      assert.ok(
        mayBeUnknown || outcome !== "OutcomeUnknown",
        `${id} is unknown without a cause`,
      );
      resolve(outcome);
    }
    this.#queued.clear();
    await super.settle();
    this.hasLostTombstone = false;
    assert.deepEqual(this.#problems, []);
  }

  async close() {
    await super.close();
    assert.deepEqual(this.#problems, []);
  }

  /** Waits for a condition, but fails as soon as the application does. */
  until(what, condition) {
    return until(what, () => {
      assert.deepEqual(this.#problems, []);
      return condition();
    });
  }

  /** Gives back each group that may have been taken, so that its reader must show what it has missed. */
  async #restoreRights() {
    if (!this.hasChangedRights) return;
    for (const group of this.groups) {
      if (this.rights[group] === "none") this.setAccess(group, "role");
    }
    await this.hub.revokeTokens(this.user);
  }

  /** Leads each connection to any of the gateways. */
  async #balance(t) {
    const dice = new Dice(`${this.seed} gateways`);
    const interceptor = await serve(t, ({ url }) => {
      this.#onIntercepted?.(url);
      return new Response("", { status: 502 });
    });
    const get = () =>
      this.#onIntercepted
        ? interceptor
        : dice.pick(this.#options.gateways).address;
    Object.defineProperty(this.link, "upstream", { get });
  }

  /** Returns the result of a method of the application, or `undefined` if its process ends first. */
  #ask(...request) {
    const { child, answers, ended } = this.#process;
    child.stdin.write(`${JSON.stringify(request)}\n`);
    const answer = new Promise((resolve) => answers.push(resolve));
    return Promise.race([answer, ended]);
  }

  async #publish(group, json) {
    let outcome = await this.#ask(this.method, group, json);
    if (outcome === "queued" || outcome === "OutcomeUnknown") {
      outcome = await new Promise((resolve) =>
        this.#queued.set(json.id, { answer: outcome, resolve }),
      );
    }
    outcome ??= "OutcomeUnknown";
    this.note(`  the publish of ${json.id} is ${outcome}`);
    if (outcome === "acknowledged") return;
    throw Object.assign(new Error(outcome), { code: outcome });
  }

  #onLine(stream, line) {
    if (stream === "stderr") return this.note(`  log: ${line}`);
    const { event, group, ...fields } = JSON.parse(line);
    const reader = this.handles.find((one) => one.group === group);
    switch (event) {
      case "answer":
        return this.#process.answers.shift()(fields.value);
      case "session":
        this.note(`  the session is ${fields.connectionId}`);
        return (this.client.connectionId = fields.connectionId);
      case "ready":
        return this.onReady(reader);
      case "message":
        return this.#onDelivery(reader, fields);
      case "gap":
        return this.onGap(reader);
      case "hanging":
        return this.hanging.add(group);
      case "refused":
        if (this.hasChangedRights) return this.note(`  ${group} is refused`);
        return this.#problems.push(`${group} was refused without a cause`);
    }
  }

  /** Skips the one repeat that is allowed: the message in hand, with the same key, as the first of a new process. */
  #onDelivery(reader, { id, key }) {
    const owner = this.#idsByKey.get(key) ?? id;
    if (owner !== id) this.#problems.push(`${owner} and ${id} share a key`);
    this.#idsByKey.set(key, id);
    const isRepeat = reader.mayRepeat && key === reader.lastKey;
    reader.mayRepeat = false;
    reader.lastKey = key;
    if (!isRepeat) this.onMessage({ data: { json: { id } } }, reader);
  }
}
