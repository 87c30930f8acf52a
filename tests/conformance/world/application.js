/** The application around the client: it starts and ends the adapter's processes, gives them commands, and records their events. */
import { mkdtemp, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";

import { Adapter } from "./adapter.js";
import { Database } from "./database.js";

/** No client may publish to it. */
const BLANK_GROUP = " ";

export class Application {
  /** The latest session that the client has reported. */
  connectionId;
  /** Only a consumer has one. */
  database;
  #world;
  #command;
  #folder;
  #adapter;
  /** The fields of `start` that never change. */
  #settings;
  #requestCount = 0;
  /** By id, each request of the current process that has no outcome: `what` it is, and its `onOutcome`. */
  #pending = new Map();
  /** By text, the id of a publish. */
  #publishes = new Map();

  /** Starts the first process, but not yet its client. */
  static async create(t, world, command) {
    const application = new Application();
    const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-adapter-"));
    application.#world = world;
    application.#command = command;
    application.#folder = folder;
    t.after(async () => {
      await application.#adapter?.kill();
      await rm(folder, { recursive: true });
    });
    await application.#launch();
    return application;
  }

  get features() {
    return this.#adapter.features;
  }

  get isRunning() {
    return !this.#adapter.isStopping;
  }

  /** True if each request of the current process has its outcome. */
  get isAnswered() {
    return this.#pending.size === 0;
  }

  /** Starts the client, and waits until it reads all groups. */
  async start(settings) {
    const world = this.#world;
    this.#settings = settings;
    if (settings.isConsumer) this.database = new Database(world);
    this.#startClient();
    await world.until("the first session", () => this.connectionId);
    for (const group of world.groups) {
      if (!this.#joins(group) && world.rights[group] !== "role") {
        world.readers.of(group).onReady();
      }
      if (world.handleGroups.includes(group)) this.open(group);
    }
    if (world.can("jobs")) {
      this.#adapter.tell("work", { subscription: world.queue });
    }
    await this.awaitAnswers();
  }

  /** Starts the next process, unless one is running. */
  async restart() {
    if (this.isRunning) return;
    await this.#launch();
    this.#startClient();
  }

  /** Ends the process by `kill`, by `close`, which ends its session if it can, or by `suspend`. */
  async stop(way) {
    if (!this.isRunning) return;
    const world = this.#world;
    const endSession = way === "close" && world.has("endSession");
    world.note(`the application stops by ${way}`);
    if (endSession) world.record({ event: "sessionEnd" });
    world.record({ event: "stop", endSession });
    if (way === "kill") await this.#adapter.kill();
    else await this.#adapter.stop(endSession);
    this.#pending.clear();
    this.database?.release();
  }

  /** Waits for all outcomes, for the queue, and for the joins of the handles. */
  async awaitAnswers() {
    const world = this.#world;
    if (world.has("queue")) this.#request("flush", {}, "the flush");
    for (const [id, { what }] of [...this.#pending]) {
      await world.until(what, () => !this.#pending.has(id));
    }
    for (const handle of world.readers.openHandles) {
      const isAnswered = () => handle.isOwed || handle.hasEnded;
      await world.until(`the join of ${handle.name}`, isAnswered);
    }
  }

  open(group, rewind) {
    const { readers } = this.#world;
    if (readers.of(group).isJoinCalled) this.leave(group);
    const { name } = readers.newHandle(group, rewind);
    this.#world.note(`${name} opens ${group}, with the rewind ${rewind}`);
    this.#adapter.tell("open", { reader: name, group, rewind });
  }

  close(handle) {
    this.#world.note(`${handle.name} closes`);
    this.#adapter.tell("close", { reader: handle.name });
  }

  closeHandles(group) {
    for (const handle of this.#world.readers.openHandles) {
      if (handle.group === group) this.close(handle);
    }
  }

  join(group) {
    this.#changeMembership("join", group);
  }

  leave(group) {
    this.#world.readers.of(group).onEnd();
    this.#changeMembership("leave", group);
  }

  /** The options are `bytes`, and `noEcho` and `queue` of the command. */
  publish(group, { bytes = 0, ...options } = {}) {
    this.#publish("publish", (request) => {
      const fields = { request, noEcho: options.noEcho };
      const text = this.#world.sender.newText(group, bytes, fields);
      this.#publishes.set(text, request);
      return { group, text, ...options };
    });
  }

  publishInvalid(options) {
    const fieldsOf = (request) => {
      const text = `invalid ${request}`;
      this.#publishes.set(text, request);
      return { group: BLANK_GROUP, text, ...options };
    };
    this.#publish("publish", fieldsOf, { isInvalid: true });
  }

  /** Takes the arguments of `Sender.newTransaction`. */
  publishTransaction(groups, runs, bytes) {
    const { sender } = this.#world;
    this.#publish("transaction", (request) => ({
      messages: sender.newTransaction(groups, runs, bytes, { request }),
    }));
  }

  writeStream(group, count, bytes) {
    const { sender } = this.#world;
    this.#publish("stream", (request) => {
      const stream = sender.newName("stream");
      const parts = Array.from({ length: count }, () =>
        sender.newText(group, bytes, { request, stream }),
      );
      sender.newEnd(group, { request, stream });
      return { group, stream, parts };
    });
  }

  async #launch() {
    this.#world.note("the application starts");
    this.#world.record({ event: "start" });
    this.#adapter = new Adapter(this.#world, this.#command, (event, adapter) =>
      this.#onEvent(event, adapter),
    );
    await this.#adapter.greeted();
  }

  #startClient() {
    const { groups, rights } = this.#world;
    const joined = groups.filter((group) => this.#joins(group));
    this.#adapter.tell("start", {
      ...this.#settings,
      directory: this.#folder,
      groups: groups.filter(
        (one) => rights[one] !== "role" && !joined.includes(one),
      ),
      watermark: this.database?.watermark,
    });
    for (const group of joined) this.join(group);
  }

  /** Returns true if each process joins the group when it starts, instead of opening a handle. */
  #joins(group) {
    const { rights, handleGroups } = this.#world;
    return rights[group] !== "named" && !handleGroups.includes(group);
  }

  /** A client may refuse to mix these requests with handles, so they replace the group's handles. */
  #changeMembership(command, group) {
    this.closeHandles(group);
    const world = this.#world;
    const reader = world.readers.of(group);
    const call = ++reader.callCount;
    if (command === "leave") reader.lastLeave = call;
    reader.isJoinCalled = command === "join";
    const what = `the ${command} of ${group}`;
    const lacksRole = world.rights[group] === "named";
    const beginsToRead = command === "join" && !reader.isOwed;
    if (beginsToRead) reader.onJoin();
    this.#request(command, { group }, what, (outcome) => {
      if (beginsToRead) reader.onAnswer();
      const isLatest = call === reader.callCount;
      if (call === reader.lastLeave) reader.onLeft();
      if (outcome === "acknowledged") {
        if (command === "join" && isLatest && !reader.isOwed) reader.onReady();
        return;
      }
      const mayBeRefused = lacksRole || world.hasChangedRights;
      if (outcome === "Forbidden" && mayBeRefused) return;
      if (outcome === "unknown" && world.has("unknownJoins")) return;
      if (this.isRunning) world.fail(`${what} is ${outcome}`);
    });
  }

  /** `fieldsOf(request)` records the messages, and returns the fields of the command. */
  #publish(kind, fieldsOf, { isInvalid } = {}) {
    if (!this.isRunning) return;
    const world = this.#world;
    const request = this.#requestCount + 1;
    const first = isInvalid ? "an invalid message" : world.sender.lastId + 1;
    world.record({ event: "request", request, kind, isInvalid });
    const what = `the ${kind} of ${first}`;
    this.#request(kind, fieldsOf(request), what, (outcome) =>
      world.record({ event: "outcome", request, outcome }),
    );
  }

  #request(command, fields, what, onOutcome = () => {}) {
    const id = ++this.#requestCount;
    const shown = JSON.stringify(fields).replace(/x{10,}/g, "…");
    this.#world.note(`${what} begins: ${shown}`);
    this.#pending.set(id, { what, onOutcome });
    this.#adapter.tell(command, { id, ...fields });
  }

  #onEvent(fields, adapter) {
    const world = this.#world;
    const { event, connectionId } = fields;
    switch (event) {
      case "session":
        world.note(`  the session is ${connectionId}`);
        world.record({ event, connectionId });
        this.connectionId = connectionId;
        return;
      case "outcome":
        return this.#onOutcome(fields);
      case "message":
        return this.#onMessage(fields, adapter);
      case "gap":
        // A lost group must have another gap when it returns, and a world has no direct messages.
        if (fields.error || !(fields.group ?? fields.reader)) return;
        return world.readers.find(fields).onGap();
      case "ready":
        return world.readers.find(fields).onReady();
      case "ended":
        return this.#onEnded(world.readers.find(fields), fields.error);
      case "job":
      case "completed":
        world.note(`  ${event} ${fields.text}`);
        return world.record({ event, id: world.sender.idsIn(fields)[0] });
      default:
        throw new Error(`there is no event ${JSON.stringify(event)}`);
    }
  }

  #onOutcome({ id, text, outcome }) {
    if (id === undefined && this.#publishes.has(text)) {
      const request = this.#publishes.get(text);
      this.#world.note(
        `  the earlier publish ${text.slice(0, 12)} is ${outcome}`,
      );
      this.#world.record({ event: "outcome", request, outcome });
      return;
    }
    const request = this.#pending.get(id);
    if (!request) throw new Error(`no request ${id} waits for an outcome`);
    this.#pending.delete(id);
    this.#world.note(`  ${request.what} is ${outcome}`);
    request.onOutcome(outcome);
  }

  #onMessage(message, adapter) {
    const reader = this.#world.readers.find(message);
    const ids = this.#world.sender.idsIn(message);
    const commit = () => reader.onMessage(ids);
    if (this.database) void this.database.process(message, adapter, commit);
    else commit();
  }

  #onEnded(handle, error) {
    const mayBeRefused = this.#world.hasChangedRights || !handle.isOwed;
    handle.hasEnded = true;
    handle.onEnd();
    if (error && (error !== "Forbidden" || !mayBeRefused)) {
      this.#world.fail(`${handle.name} has ended with ${error}`);
    }
  }
}
