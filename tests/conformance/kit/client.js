/** The client in a scenario, as its adapter shows it. */
import { mkdtemp, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";

import { show } from "../wire/tap.js";
import { Adapter } from "../world/adapter.js";

/** Stands for a gap among the texts of a group. */
export const GAP = "(gap)";
/** Stands for a gap with an error, which says that the group is lost. */
export const LOSS = "(gap with an error)";
/** Takes the place of a group for direct messages. */
export const DIRECT = undefined;

export class Client {
  /** The current process. */
  adapter;
  /** The latest session that it has reported. */
  connectionId;
  /** While this is false, a consumer is not told that its messages are processed. */
  isProcessing = true;
  /** If it is set, it gets each `message` and `gap` with its adapter, and must send `processed` itself. */
  onRead;
  /** By group, the `reason` of its last gap. */
  reasons = new Map();
  #trial;
  #command;
  #settings;
  /** Each has its command's fields, and later its `outcome`. Its id is its index plus 1. */
  #requests = [];
  /** By group, its texts and gaps. */
  #read = new Map();

  /** Starts the first process, but not yet its client. All ends after test `t`. */
  static async create(t, trial, command) {
    const client = new Client();
    const directory = await mkdtemp(path.join(os.tmpdir(), "oncewire-kit-"));
    client.#trial = trial;
    client.#command = command;
    client.#settings = { directory };
    t.after(async () => {
      await client.adapter.kill();
      await rm(directory, { recursive: true });
    });
    await client.#launch();
    return client;
  }

  has(feature) {
    return this.adapter.features.includes(feature);
  }

  /** `settings` are the fields of the command. */
  start(settings) {
    Object.assign(this.#settings, settings);
    this.tell("start", this.#settings);
  }

  /** Starts another process, with the same directory and settings, apart from `changes`. */
  async restart(changes = {}) {
    await this.#launch();
    this.start(changes);
  }

  stop({ endSession, throws }) {
    const command = { do: "stop", endSession, throws };
    this.#trial.note(`to the adapter: ${show(command)}`);
    return this.adapter.stop(endSession, throws);
  }

  /** Lets a consumer go on that has a message of `group` in hand, and process all later ones. */
  resumeProcessing(group) {
    this.isProcessing = true;
    this.tell("processed", { group });
  }

  kill() {
    this.#trial.note("the adapter is killed");
    return this.adapter.kill();
  }

  tell(command, fields) {
    this.#trial.note(`to the adapter: ${show({ do: command, ...fields })}`);
    this.adapter.tell(command, fields);
  }

  /** Returns the request, for `outcomes`. */
  request(command, fields) {
    const request = { id: this.#requests.length + 1, ...fields };
    this.#requests.push(request);
    this.tell(command, request);
    return request;
  }

  /** Returns a request for each text. A client with a queue might give up a publish that is not queued. */
  publish(group, ...texts) {
    const queue = this.has("queue") || undefined;
    return texts.map((text) => this.request("publish", { group, text, queue }));
  }

  /** Waits for the final outcome of each request. */
  async outcomes(requests) {
    for (const request of requests) {
      const what = `the outcome of request ${request.id}`;
      await this.#trial.until(what, () => request.outcome);
    }
    const isQueued = ({ outcome }) => outcome === "queued";
    if (requests.some(isQueued)) await this.outcomes([this.request("flush")]);
    return requests.map((one) =>
      isQueued(one) ? "acknowledged" : one.outcome,
    );
  }

  /** Returns the group's texts and gaps so far. */
  read(group) {
    return this.readWithLosses(group).filter((entry) => entry !== LOSS);
  }

  /** Like `read`, but with the gaps that have an error. */
  readWithLosses(group) {
    if (!this.#read.has(group)) this.#read.set(group, []);
    return this.#read.get(group);
  }

  async #launch() {
    this.adapter = new Adapter(this.#trial, this.#command, (event, adapter) =>
      this.#onEvent(event, adapter),
    );
    await this.adapter.greeted();
  }

  #onEvent(fields, adapter) {
    const { event, group, text } = fields;
    this.#trial.note(`from the adapter: ${show(fields)}`);
    if (event === "session") this.connectionId = fields.connectionId;
    if (event === "outcome") this.#onOutcome(fields);
    if (event !== "gap" && event !== "message") return;
    // The worlds judge what handles read.
    if (fields.reader !== undefined) return;

    if (typeof group !== "string" && !this.has("everyGap")) {
      throw new Error(`a ${event} has no group`);
    }
    if (this.onRead) return this.onRead(fields, adapter);
    if (event === "gap") {
      this.reasons.set(group, fields.reason);
      this.readWithLosses(group).push(fields.error ? LOSS : GAP);
      return;
    }
    if (typeof text !== "string") throw new Error("a message has no text");
    this.readWithLosses(group).push(text);
    if (this.#settings.isConsumer && this.isProcessing) {
      this.tell("processed", { group });
    }
  }

  #onOutcome({ id, text, outcome }) {
    const request = this.#requests.find((one) =>
      id === undefined ? one.text === text : one.id === id,
    );
    if (!request || (id !== undefined && request.outcome)) {
      throw new Error(`no request ${id} waits for an outcome`);
    }
    request.outcome = outcome;
  }
}
