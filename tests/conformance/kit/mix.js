/**
 * The random test of the rule that every message arrives, or a gap says so. A *mix* is one run of it. Unlike a world, it
 * has direct messages, and a server that adds and removes the user. It allows repeats and needless gaps.
 */
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { silentMisses } from "../judge/misses.js";
import { Database } from "../world/database.js";
import { Dice } from "../world/dice.js";
import { DIRECT } from "./client.js";
import { ROLES } from "./stage.js";

const ROUNDS = 5;
const STEPS_PER_ROUND = 6;
const PAUSES_MS = [0, 0, 10, 50, 200];
const RETRY_MS = 300;
/** Long enough for a client that acknowledges too early to store that. */
const HANDLING_MS = 300;
/** The client must know the frame `removed`. */
const LEVEL_MIN = 3;

/** Each has the `settings` for `start`. */
export const MIXES = [
  { name: "without a store", settings: {} },
  { name: "as a consumer", settings: { isConsumer: true } },
  {
    name: "as a plain consumer",
    settings: { isConsumer: true, isPlain: true },
  },
];

/** Returns the mixes that apply to an adapter. */
export function mixesFor(level, features) {
  if (level < LEVEL_MIN || !features.includes("everyGap")) return [];
  return MIXES.filter(
    ({ settings }) => !settings.isConsumer || features.includes("store"),
  );
}

/** Takes a prepared stage through random steps. Throws if the client misses a message in silence. */
export async function mixFaults(stage, { settings }, seed) {
  const mix = new Mix(stage, seed);
  await mix.start(settings);
  if (settings.isConsumer) await mix.killInHandler();
  for (let round = 0; round < ROUNDS; round++) {
    await mix.disturb();
    await mix.settle();
  }
}

function nameOf(group) {
  return group ?? "the direct messages";
}

class Mix {
  #stage;
  #dice;
  #joined;
  #named;
  /** The groups that only the server adds the user to. */
  #added;
  /** By group or `DIRECT`, the events of `misses.js`. */
  #events = new Map();
  #lastId = 0;
  /** Only a consumer has one. */
  #database;

  constructor(stage, seed) {
    const { client, plain, kept } = stage;
    const groupsOf = (access) => [`${plain}.${access}`, `${kept}.${access}`];
    this.seed = seed;
    this.#stage = stage;
    this.#dice = new Dice(seed);
    this.#joined = groupsOf("joined");
    this.#named = groupsOf("named");
    this.#added = client.has("serverGroups") ? groupsOf("added") : [];
    for (const group of [DIRECT, ...this.#groups]) this.#events.set(group, []);
  }

  async start(settings) {
    const stage = this.#stage;
    if (settings.isConsumer) this.#database = new Database(this);
    stage.client.onRead = (event, adapter) => this.#onRead(event, adapter);
    stage.token.groups = this.#named;
    stage.token.roles = this.#joined.map((group) => `${ROLES.join}.${group}`);
    const serverGroups = this.#added;
    await stage.start({ joins: this.#joined, serverGroups, ...settings });
    // A client can't report a group of which it has never heard.
    await this.#reachEachGroup();
  }

  /** For the database. */
  fail(text) {
    this.#stage.fail(text);
  }

  /** Kills a consumer that has a message in hand. Chance alone seldom does that. */
  async killInHandler() {
    const stage = this.#stage;
    this.#hang();
    await this.#send(this.#joined[0]);
    await stage.until("a message in hand", () => this.#database.hangingCount);
    await sleep(HANDLING_MS);
    await stage.client.kill();
    await this.settle();
  }

  async disturb() {
    const dice = this.#dice;
    const steps = this.#steps();
    for (let taken = 0; taken < STEPS_PER_ROUND; taken++) {
      await dice.pick(steps)();
      for (const group of this.#events.keys()) {
        if (dice.pick([true, false])) await this.#send(group);
      }
      await sleep(dice.pick(PAUSES_MS));
    }
  }

  /** Ends the faults. The last misses must get their gaps without the help of a later message. */
  async settle() {
    const stage = this.#stage;
    stage.note("the faults end");
    // Frames that were lost only come again on a new socket.
    if (stage.tap.loses) stage.tap.cut();
    stage.tap.mend();
    this.#database?.release();
    await this.#restart();
    for (const group of this.#events.keys()) await this.#untilExplained(group);
    await this.#reachEachGroup();
  }

  get #groups() {
    return [...this.#joined, ...this.#named, ...this.#added];
  }

  #steps() {
    const stage = this.#stage;
    const pickGroup = () => this.#dice.pick(this.#groups);
    const steps = [
      () => this.#remove(pickGroup()),
      () => this.#removeBriefly(pickGroup()),
      () => stage.addToGroup(pickGroup()),
      () => this.#endSession(),
      () => this.#endSession(),
      () => stage.goOffline(),
      () => this.#stall(),
      () => this.#reconnect(),
      () => this.#reconnect(),
    ];
    if (!this.#database) return steps;
    return [
      ...steps,
      () => this.#stop(),
      () => this.#stop(),
      () => this.#hang(),
      () => this.#restart(),
      () => this.#restart(),
    ];
  }

  async #send(group) {
    const id = ++this.#lastId;
    this.#record(group, { event: "send", id });
    await this.#stage.sendAsServer(group, String(id));
  }

  #remove(group) {
    this.#record(group, { event: "exit" });
    return this.#stage.removeFromGroup(group);
  }

  async #removeBriefly(group) {
    await this.#remove(group);
    await this.#send(group);
    await this.#stage.addToGroup(group);
  }

  #endSession() {
    for (const group of this.#added) this.#record(group, { event: "exit" });
    return this.#stage.endSession();
  }

  #stall() {
    this.#stage.note("the link loses all frames");
    this.#stage.tap.loses = () => true;
  }

  #reconnect() {
    this.#stage.note("the link is cut and mended");
    this.#stage.tap.cut();
    this.#stage.tap.mend();
  }

  #hang() {
    this.#stage.note("the consumer hangs before its next commit");
    this.#database.hangsAt = "before";
  }

  async #stop() {
    const { client } = this.#stage;
    const isKilled = this.#dice.pick([true, true, false]);
    if (client.adapter.isStopping) return;
    if (isKilled) await client.kill();
    else await client.stop({ endSession: false });
    this.#database.release();
  }

  async #restart() {
    const { client } = this.#stage;
    if (!client.adapter.isStopping) return;
    await client.restart({ watermark: this.#database.watermark });
    for (const group of this.#joined) client.request("join", { group });
  }

  #onRead(fields, adapter) {
    const { event, group, text } = fields;
    if (event === "gap") return this.#record(group, { event });
    const commit = () => this.#record(group, { event, id: Number(text) });
    if (this.#database) void this.#database.process(fields, adapter, commit);
    else commit();
  }

  #record(group, event) {
    assert.ok(this.#events.has(group), `the client is not in ${group}`);
    this.#events.get(group).push(event);
  }

  /** Waits until each message of the group has arrived or has a gap. */
  async #untilExplained(group) {
    const name = nameOf(group);
    const misses = () => silentMisses(this.#events.get(group));
    const isExplained = () => {
      const miss = misses().find(({ overtakenBy }) => overtakenBy);
      if (!miss) return misses().length === 0;
      assert.fail(
        `in ${name}, the application has missed "${miss.id}", and got "${miss.overtakenBy}" without a gap`,
      );
    };
    const ids = misses().map(({ id }) => id);
    const what = `${JSON.stringify(ids)} in ${name}, or a gap`;
    await this.#stage.until(what, isExplained);
  }

  /** Gets a new message to the application in each group, so that a client can't pass by staying out. */
  async #reachEachGroup() {
    for (const [group, events] of this.#events) {
      const sentBefore = this.#lastId;
      const isNew = ({ event, id }) => event === "message" && id > sentBefore;
      let dueAt = 0;
      // The client may still be between two sessions, so one attempt is not enough.
      await this.#stage.until(`a new message in ${nameOf(group)}`, async () => {
        if (events.some(isNew)) return true;
        if (performance.now() < dueAt) return false;
        if (group !== DIRECT) await this.#stage.addToGroup(group);
        await this.#send(group);
        dueAt = performance.now() + RETRY_MS;
        return false;
      });
      await this.#untilExplained(group);
    }
  }
}
