/** One user's client, with a link, a token route and groups of its own, and a record of all that it is given. */
import assert from "node:assert/strict";

import { OncewireClient } from "oncewire-client";

import { Link } from "../../../../tests/sdk/js/support/link.js";
import { PROTOCOLS, until, within } from "../support/scene.js";
import {
  checkHandle,
  checkJobs,
  checkOrder,
  checkPublishes,
} from "./checks.js";
import { Dice } from "./dice.js";
import { TokenRoute } from "./token_route.js";
import { Witness } from "./witness.js";

const RESPONSE_TIMEOUT_MS = 500;

/** The ways in which a token gives a group. */
export const ACCESS = ["named", "role", "both"];

export class World {
  trace = [];
  /** The records of the handles, also of those that have ended. */
  handles = [];
  /** By group, one of `ACCESS`, or `"none"`. */
  rights = {};
  /** These say what the test has done so far, and so what the client may blame. */
  hasChangedRights = false;
  endedSessions = new Set();
  #clock = 0;
  #startedAt = performance.now();
  #messageCount = 0;
  #pending = new Set();
  #publishes = [];
  #inbox = [];
  #jobEvents = [];
  #violations = [];

  constructor(hub, upstream, name, seed) {
    this.upstream = upstream;
    this.hub = hub;
    this.user = name;
    this.seed = seed;
    this.dice = new Dice(seed);
    // See `CONFIG`: no history, a short one, and one with `rewind_on_join`.
    this.groups = ["plain", "kept", "lobby"].map((kind) => `${kind}.${name}`);
    this.queue = `jobs-${name}`;
  }

  async start(t) {
    const { dice, hub, groups, queue } = this;
    for (const group of groups) this.rights[group] = dice.pick(ACCESS);
    const minutes = dice.pick([60, 60, 4 / 60]);
    const options = {
      protocol: dice.pick(PROTOCOLS),
      maxOutstanding: dice.pick([100, 100, 2]),
      responseTimeoutMs: RESPONSE_TIMEOUT_MS,
    };
    this.note(JSON.stringify({ ...options, minutes, ...this.rights }));

    this.link = await Link.start(t, this.upstream);
    this.route = await TokenRoute.start(t, {
      sign: (more) => hub.clientUrl({ ...this.#claims(), minutes, ...more }),
      dice: new Dice(`${this.seed} route`),
      note: (text) => this.note(text),
    });
    this.witness = await Witness.start(t, hub, [...groups, queue]);
    await hub.putSubscription(queue, [queue], {
      ordered: true,
      ackWaitSeconds: 5,
      backoffSeconds: [0],
      deliveriesMax: 100,
    });
    this.client = new OncewireClient({ getUrl: this.route.getUrl, ...options });
    t.after(() => this.client.close({ graceSeconds: 0 }));
    this.#listen();
    for (const group of groups) this.open(group, {});
    await within("the start", this.client.start());
    this.#work();
    this.#track("messages()", this.#readInbox(), { isLasting: true });
  }

  note(text) {
    const seconds = (performance.now() - this.#startedAt) / 1_000;
    this.trace.push(`${seconds.toFixed(3).padStart(8)} ${text}`);
  }

  get openHandles() {
    return this.handles.filter(({ hasEnded }) => !hasEnded);
  }

  open(group, options) {
    const handle = this.client.group(group, options);
    const name = `handle ${this.handles.length + 1}`;
    const record = { name, group, handle, messages: [], gaps: 0, gapTimes: [] };
    record.readyAt = Infinity;
    this.handles.push(record);
    this.note(`${name} opens ${group} with ${JSON.stringify(options)}`);
    const onReady = () => {
      this.#noteGaps(record);
      record.readyAt = ++this.#clock;
      this.note(`  ${name} is ready`);
    };
    // The iteration gets the same error.
    this.#track(
      `ready of ${name}`,
      handle.ready.then(onReady, () => {}),
    );
    this.#track(name, this.#read(record), { isLasting: true });
  }

  /** Calls the client's `join` or `leave`, which must not disturb the handles. */
  call(method, group) {
    const what = `the client's ${method} of ${group}`;
    this.note(what);
    const outcome = this.client[method](group).catch((error) => {
      this.note(`  ${what} fails with ${error}`);
      if (error.code === "Forbidden" || error.name === "ClosedError") return;
      throw error;
    });
    this.#track(what, outcome);
  }

  /** Publishes through the client. */
  publish(group, bytes) {
    const json = this.#newMessage(bytes);
    const call = { id: json.id, group };
    this.#publishes.push(call);
    this.note(`the client publishes ${call.id} to ${group}, ${bytes} bytes`);
    const outcome = this.client.publish(group, { json }).then(
      () => "acknowledged",
      (error) => error.code ?? error.name,
    );
    const noted = outcome.then((result) => (call.outcome = result));
    this.#track(`the publish of ${call.id}`, noted);
  }

  /** Publishes to each of `groups` from elsewhere, and returns the first id. */
  async send(groups, bytes = 0) {
    const first = this.#messageCount + 1;
    this.note(`messages from ${first} go to ${groups.join(", ")}`);
    await this.witness.publish(groups, () => this.#newMessage(bytes));
    return first;
  }

  /** Ends the faults, waits until the client has caught up, and checks everything so far. */
  async settle() {
    this.note("the faults end");
    this.link.mend();
    this.route.mend();
    await this.#awaitPromises(({ isLasting }) => !isLasting);
    await this.#awaitMarkers();
    await until("the jobs", async () => {
      const { completed } = await this.hub.getSubscription(this.queue);
      return completed === this.witness.logs.get(this.queue).length;
    });
    this.#check();
  }

  /** Closes the client, whatever is under way. */
  async close() {
    this.note("the client closes");
    await within("the close", this.client.close({ graceSeconds: 0 }));
    await this.#awaitPromises(() => true);
    await this.send(this.groups);
    this.#checkGroups();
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

  #newMessage(bytes) {
    const padding = "x".repeat(bytes);
    return { id: ++this.#messageCount, sentAt: ++this.#clock, padding };
  }

  #listen() {
    const { client } = this;
    for (const name of ["connected", "disconnected", "renewed", "rejoined"]) {
      client.on(name, (event) =>
        this.note(`  ${name} ${JSON.stringify(event)}`),
      );
    }
    client.on("error", (error) =>
      this.note(`  error: ${JSON.stringify(String(error))}`),
    );
    client.on("rejoined", () => {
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
    const { name, handle, messages } = record;
    try {
      for await (const { data } of handle) {
        this.#noteGaps(record);
        messages.push({ id: data.json.id, receivedAt: ++this.#clock });
        this.note(`  ${name} gets ${data.json.id}`);
      }
    } catch (error) {
      this.note(`  ${name} ends with ${error}`);
      const mayBeRefused = this.hasChangedRights || record.readyAt === Infinity;
      if (error.code !== "Forbidden" || !mayBeRefused) throw error;
    } finally {
      record.hasEnded = true;
    }
  }

  async #readInbox() {
    for await (const { group, data } of this.client.messages()) {
      this.#inbox.push({ group, id: data.json.id });
    }
  }

  #noteGaps(record) {
    const { name, handle, gapTimes, readyAt } = record;
    if (handle.gaps === record.gaps) return;
    record.gaps = handle.gaps;
    gapTimes.push(++this.#clock);
    this.note(`  ${name} has ${handle.gaps} gaps`);
    const hasCause = this.hasChangedRights || this.endedSessions.size > 0;
    if (hasCause || readyAt === Infinity) return;
    this.#violations.push(`${name} has counted a gap for no reason`);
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
    this.#track("the worker", working, { isLasting: true });
  }

  /** Notes a promise that must settle: when the faults end, or with `isLasting`, when the client is closed. */
  #track(what, promise, { isLasting = false } = {}) {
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

  /** Waits until each open handle has a new message. One that counts a gap meanwhile needs another. */
  async #awaitMarkers() {
    const gapsOf = new Map(this.openHandles.map((one) => [one, one.gaps]));
    const first = await this.send(this.groups);
    for (let [record, gaps] of gapsOf) {
      await until(`a new message for ${record.name}`, async () => {
        if (record.hasEnded || record.messages.at(-1)?.id >= first) return true;
        if (record.gaps === gaps) return false;
        gaps = record.gaps;
        await this.send([record.group]);
      });
    }
  }

  #check() {
    this.#checkGroups();
    checkJobs(this.#jobEvents, this.witness.logs.get(this.queue));
  }

  #checkGroups() {
    assert.deepEqual(this.#violations, []);
    for (const group of this.groups) {
      const log = this.witness.logs.get(group);
      const isOfGroup = (one) => one.group === group;
      for (const record of this.handles.filter(isOfGroup)) {
        checkHandle(record, log);
      }
      const publishes = this.#publishes.filter(isOfGroup);
      checkPublishes(publishes, log, this.hasChangedRights);
      // Each token that names this group anew is a new join, with its own rewind.
      if (group.startsWith("lobby.") && this.hasChangedRights) continue;
      checkOrder("messages()", this.#inbox.filter(isOfGroup), log);
    }
  }
}
