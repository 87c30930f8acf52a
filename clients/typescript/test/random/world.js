/** One user's client, with a link, a token route and groups of its own, and a record of all that it is given. */
import assert from "node:assert/strict";

import { OncewireClient } from "oncewire-client";

import { Link } from "../../../../tests/sdk/js/support/link.js";
import { PROTOCOLS, serviceOf, until, within } from "../support/scene.js";
import { checkJobs, checkPublishes } from "./checks.js";
import { Dice } from "./dice.js";
import { judge } from "./promise.js";
import { TokenRoute } from "./token_route.js";
import { Witness } from "./witness.js";

const RESPONSE_TIMEOUT_MS = 500;

/** The ways in which a token gives a group. */
export const ACCESS = ["named", "role", "both"];

/** By the first part of a group's name, what `CONFIG` says about it. */
const HISTORIES = {
  plain: { historyMax: 0 },
  kept: { historyMax: 20 },
  lobby: { historyMax: 100, rewindOnJoin: true },
};

export class World {
  trace = [];
  /** See `promise.js`. */
  events = [];
  /** By group, the record of what `messages()` reads. */
  inboxes = new Map();
  /** The records of the handles, also of those that have ended. */
  handles = [];
  /** By group, one of `ACCESS`, or `"none"`. */
  rights = {};
  /** These say what the test has done so far, and so what the client may blame. */
  hasChangedRights = false;
  endedSessions = new Set();
  #options;
  #startedAt = performance.now();
  #messageCount = 0;
  #pending = new Set();
  #publishes = [];
  #jobEvents = [];
  #violations = [];

  constructor(hub, gateway, name, seed) {
    this.gateway = gateway;
    this.hub = hub;
    this.user = name;
    this.seed = seed;
    this.dice = new Dice(seed);
    this.groups = Object.keys(HISTORIES).map((kind) => `${kind}.${name}`);
    this.queue = `jobs-${name}`;
  }

  async start(t) {
    const { dice, hub, groups, queue } = this;
    for (const group of groups) this.rights[group] = dice.pick(ACCESS);
    const minutes = dice.pick([60, 60, 4 / 60]);
    this.#options = {
      protocol: dice.pick(PROTOCOLS),
      maxOutstanding: dice.pick([100, 100, 2]),
      responseTimeoutMs: RESPONSE_TIMEOUT_MS,
    };
    this.note(JSON.stringify({ ...this.#options, minutes, ...this.rights }));

    this.link = await Link.start(t, this.gateway.address);
    this.route = await TokenRoute.start(t, {
      sign: (more) => hub.clientUrl({ ...this.#claims(), minutes, ...more }),
      dice: new Dice(`${this.seed} route`),
      note: (text) => this.note(text),
    });
    this.witness = await Witness.start(t, hub, [...groups, queue], ({ id }) =>
      this.record({ event: "logged", id }),
    );
    this.record({ event: "group", group: queue, historyMax: 0 });
    for (const group of groups) {
      const history = HISTORIES[group.split(".")[0]];
      const inToken = this.rights[group] !== "role";
      this.record({ event: "group", group, ...history, inToken });
      const name = `messages() of ${group}`;
      this.inboxes.set(group, { name, group, calls: 0 });
      this.record({ event: "open", reader: name, group });
    }
    await this.startApplication(t);
  }

  async startApplication(t) {
    const { hub, groups, queue } = this;
    await hub.putSubscription(queue, [queue], {
      ordered: true,
      ackWaitSeconds: 5,
      backoffSeconds: [0],
      deliveriesMax: 100,
    });
    this.newClient();
    t.after(() => this.client.close({ graceSeconds: 0 }));
    for (const group of groups) this.open(group, {});
    await within("the start", this.client.start());
    for (const group of groups) {
      if (this.rights[group] !== "role") this.onReady(this.inboxes.get(group));
    }
    this.#work();
    this.track("messages()", this.#readInbox(), { isLasting: true });
  }

  /** The events of the client count while `isAlive` returns true. */
  newClient({ isAlive = () => true, ...options } = {}) {
    const { getUrl } = this.route;
    this.client = new OncewireClient({ getUrl, ...this.#options, ...options });
    this.#listen(isAlive);
    return this.client;
  }

  get isRunning() {
    return true;
  }

  record(event) {
    this.events.push(event);
  }

  onReady(reader) {
    // A token can take `messages()` out of a group and put it back, which is no gap.
    if (reader.hasChangedRights) return;
    reader.isOwed = true;
    this.record({ event: "ready", reader: reader.name });
    this.note(`  ${reader.name} is ready`);
  }

  onMessage({ group, data }, reader = this.inboxes.get(group)) {
    const { id } = data.json;
    reader.lastId = id;
    this.record({ event: "message", reader: reader.name, id });
    this.note(`  ${reader.name} gets ${id}`);
  }

  onGap(reader) {
    reader.gapCount = (reader.gapCount ?? 0) + 1;
    this.record({ event: "gap", reader: reader.name });
    this.note(`  ${reader.name} has a gap, in event ${this.events.length}`);
  }

  onEnd(reader) {
    reader.isOwed = false;
    this.record({ event: "end", reader: reader.name });
  }

  setAccess(group, access) {
    this.note(`the access to ${group} is now ${access}`);
    this.record({ event: "rights", group });
    this.hasChangedRights = true;
    this.rights[group] = access;
    const inbox = this.inboxes.get(group);
    inbox.hasChangedRights = true;
    this.onEnd(inbox);
  }

  note(text) {
    const seconds = (performance.now() - this.#startedAt) / 1_000;
    this.trace.push(`${seconds.toFixed(3).padStart(8)} ${text}`);
  }

  get openHandles() {
    return this.handles.filter(({ hasEnded }) => !hasEnded);
  }

  open(group, options) {
    if (this.inboxes.get(group).isJoinCalled) this.call("leave", group);
    const handle = this.client.group(group, options);
    const name = `handle ${this.handles.length + 1}`;
    const record = { name, group, handle, gaps: 0 };
    this.handles.push(record);
    this.note(`${name} opens ${group} with ${JSON.stringify(options)}`);
    const rewind = options.rewind > 0;
    this.record({ event: "open", reader: name, group, handle: true, rewind });
    const onReady = () => {
      this.#noteGaps(record);
      this.onReady(record);
    };
    // The iteration gets the same error.
    this.track(
      `ready of ${name}`,
      handle.ready.then(onReady, () => {}),
    );
    this.track(name, this.#read(record), { isLasting: true });
  }

  closeHandles(group) {
    this.note(`the handles of ${group} close`);
    for (const record of this.openHandles) {
      if (record.group === group) record.handle.close();
    }
  }

  /** Calls the client's `join` or `leave`, in place of the group's handles. */
  call(method, group) {
    this.closeHandles(group);
    const what = `the client's ${method} of ${group}`;
    this.note(what);
    const inbox = this.inboxes.get(group);
    const call = ++inbox.calls;
    inbox.isJoinCalled = method === "join";
    if (method === "leave") this.onEnd(inbox);
    const onSuccess = () => {
      if (method === "join" && call === inbox.calls) this.onReady(inbox);
    };
    const outcome = this.client[method](group).then(onSuccess, (error) => {
      this.note(`  ${what} fails with ${error}`);
      if (error.code === "Forbidden" || error.name === "ClosedError") return;
      throw error;
    });
    this.track(what, outcome);
  }

  /** Publishes through the client. */
  publish(group, bytes, noEcho) {
    if (!this.isRunning) return;
    const json = this.#newMessage(group, bytes, { noEcho });
    const call = { id: json.id, group, client: this.client };
    this.#publishes.push(call);
    this.note(
      `the client publishes ${call.id} to ${group}, ${bytes} bytes, noEcho ${noEcho}`,
    );
    const outcome = this.client.publish(group, { json }, { noEcho }).then(
      () => "acknowledged",
      (error) => error.code ?? error.name,
    );
    const noted = outcome.then((result) => (call.outcome = result));
    this.track(`the publish of ${call.id}`, noted);
  }

  /** Publishes to each of `groups` from elsewhere, and returns the first id. */
  async send(groups, bytes = 0, ttlSeconds) {
    const first = this.#messageCount + 1;
    this.note(`messages from ${first} go to ${groups.join(", ")}`);
    const optional = ttlSeconds !== undefined;
    const dataFor = (group) => this.#newMessage(group, bytes, { optional });
    await this.witness.publish(groups, dataFor, { ttlSeconds });
    return first;
  }

  /** Sends from the server with a filter or exclusions. With `optional`, they may leave out the client. */
  async sendToSome(group, selection, optional) {
    const json = this.#newMessage(group, 0, { partial: true, optional });
    this.note(`${json.id} goes to ${group}, ${JSON.stringify(selection)}`);
    await serviceOf(this.gateway).group(group).sendToAll(json, selection);
  }

  /** Ends the faults, waits until the client has caught up, and checks everything so far. */
  async settle() {
    this.note("the faults end");
    this.link.mend();
    this.route.mend();
    await this.#awaitPromises(({ isLasting }) => !isLasting);
    await this.#awaitMarkers();
    this.record({ event: "settled" });
    const jobs = this.witness.logs.get(this.queue);
    if (jobs.length > 0) {
      await until("the jobs", async () => {
        const { completed } = await this.hub.getSubscription(this.queue);
        return completed === jobs.length;
      });
    }
    await this.#checkGroups();
    checkJobs(this.#jobEvents, jobs);
  }

  /** Closes the client, whatever is under way. */
  async close() {
    this.note("the client closes");
    await within("the close", this.client.close({ graceSeconds: 0 }));
    await this.#awaitPromises(() => true);
    await this.send(this.groups);
    await this.#checkGroups();
  }

  #claims() {
    const roles = [`oncewire.subscribe.${this.queue}`];
    const groups = [];
    for (const [group, access] of Object.entries(this.rights)) {
      if (access === "none") continue;
      roles.push(`webpubsub.sendToGroup.${group}`);
      if (access !== "named") roles.push(`webpubsub.joinLeaveGroup.${group}`);
      if (access !== "role") groups.push(group);
    }
    return { user: this.user, roles, groups, endpoint: this.link.endpoint };
  }

  #newMessage(group, bytes, fields) {
    const id = ++this.#messageCount;
    this.record({ event: "send", id, group, ...fields });
    return { id, padding: "x".repeat(bytes) };
  }

  #listen(isAlive) {
    const { client } = this;
    for (const name of ["connected", "disconnected", "renewed", "rejoined"]) {
      client.on(name, (event) =>
        this.note(`  ${name} ${JSON.stringify(event)}`),
      );
    }
    client.on("error", (error) =>
      this.note(`  error: ${JSON.stringify(String(error))}`),
    );
    client.on("rejoined", ({ group, complete }) => {
      if (!complete && isAlive()) this.onGap(this.inboxes.get(group));
      for (const record of this.openHandles) this.#noteGaps(record);
    });
    client.on("sessionLost", ({ connectionId, reason }) => {
      this.note(`  sessionLost: ${reason}`);
      if (this.endedSessions.has(connectionId)) return;
      this.#violations.push(`a session was lost for no reason: ${reason}`);
    });
    client.on("frame", ({ direction, frame }) => {
      if (!["joinGroup", "leaveGroup"].includes(frame.type)) return;
      this.note(`  ${direction} ${JSON.stringify(frame)}`);
    });
  }

  async #read(record) {
    const { name, handle } = record;
    try {
      for await (const message of handle) {
        this.#noteGaps(record);
        this.onMessage(message, record);
      }
    } catch (error) {
      this.note(`  ${name} ends with ${error}`);
      const mayBeRefused = this.hasChangedRights || !record.isOwed;
      if (error.code !== "Forbidden" || !mayBeRefused) throw error;
    } finally {
      record.hasEnded = true;
      this.onEnd(record);
    }
  }

  async #readInbox() {
    for await (const message of this.client.messages()) this.onMessage(message);
  }

  #noteGaps(record) {
    if (record.handle.gaps === record.gaps) return;
    record.gaps = record.handle.gaps;
    this.onGap(record);
  }

  #work() {
    const handler = async (job) => {
      const { id } = job.data.json;
      this.#jobEvents.push({ id, kind: "began" });
      this.note(`  job ${id} begins, attempt ${job.attempt}`);
      await job.complete();
      this.#jobEvents.push({ id, kind: "completed" });
    };
    const working = this.client.work(this.queue, handler);
    this.track("the worker", working, { isLasting: true });
  }

  /** Notes a promise that must settle: when the faults end, or with `isLasting`, when the client is closed. */
  track(what, promise, { isLasting = false } = {}) {
    const entry = { what, isLasting };
    this.#pending.add(entry);
    promise
      .catch((error) => this.#violations.push(`${what} has failed: ${error}`))
      .then(() => this.#pending.delete(entry));
  }

  async #awaitPromises(isAwaited) {
    for (const entry of [...this.#pending].filter(isAwaited)) {
      await until(entry.what, () => !this.#pending.has(entry));
    }
  }

  /** The readers that must get a message which is sent now. */
  async awaitedReaders() {
    const inboxes = [...this.inboxes.values()].filter(({ isOwed }) => isOwed);
    return [...this.openHandles, ...inboxes];
  }

  /** Waits until each reader has a new message. One that is told of a gap meanwhile needs another. */
  async #awaitMarkers() {
    const readers = await this.awaitedReaders();
    const gapsOf = new Map(readers.map((one) => [one, one.gapCount]));
    const first = await this.send(this.groups);
    for (let [reader, gapCount] of gapsOf) {
      await until(`a new message for ${reader.name}`, async () => {
        if (reader.hasEnded || reader.lastId >= first) return true;
        if (reader.gapCount === gapCount) return false;
        gapCount = reader.gapCount;
        await this.send([reader.group]);
      });
    }
  }

  async #checkGroups() {
    const before = [...this.events];
    await this.witness.catchUp();
    const later = this.events.slice(before.length);
    const logged = later.filter(({ event }) => event === "logged");
    assert.deepEqual(judge([...before, ...logged]), []);
    assert.deepEqual(this.#violations, []);
    // A client that was closed on a bad link can be overtaken by the next one.
    const clients = new Set(this.#publishes.map(({ client }) => client));
    for (const client of clients) {
      for (const group of this.groups) {
        const publishes = this.#publishes.filter(
          (one) => one.client === client && one.group === group,
        );
        const log = this.witness.logs.get(group);
        checkPublishes(publishes, log, this.hasChangedRights);
      }
    }
  }
}
