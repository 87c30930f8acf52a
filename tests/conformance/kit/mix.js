/**
 * The random test of the rule that every message arrives, or a gap says so. A *mix* is one run of it. Unlike a world, it
 * has direct messages, and a server that adds and removes the user. It allows repeats. It begins with an ordinary day, which
 * must have no gap, and afterwards only counts the needless ones.
 */
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { countNeedlessGaps, silentMisses } from "../judge/misses.js";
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
/** From this level on, a session outlasts its token. */
const RENEWAL_LEVEL = 4;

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

/**
 * Takes a prepared stage through random steps. Throws if the client misses a message in silence. Returns the number of
 * `gaps` without an error, and how many of them were `needless`.
 */
export async function mixFaults(stage, { settings }, seed, level) {
  const mix = new Mix(stage, seed);
  await mix.start(settings);
  await mix.haveOrdinaryDay(level);
  if (settings.isConsumer) await mix.killInHandler();
  for (let round = 0; round < ROUNDS; round++) {
    await mix.disturb();
    await mix.settle();
  }
  return mix.countGaps();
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
  /** False for a client that has no handles, or none together with its way to acknowledge. */
  #hasHandles;
  #handleCount = 0;
  /** The `reader` of each handle that this process has open. */
  #handles = [];
  /** True from the client's own end of its session until the next settling. */
  #hasClosed = false;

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
    const isPlain = !settings.isConsumer || settings.isPlain;
    this.#hasHandles = isPlain && stage.client.has("handles");
    // A handle may join one of the server's groups, and is refused in the other.
    const viewed = this.#hasHandles ? this.#added.slice(1) : [];
    const allowed = [...this.#joined, ...viewed];
    stage.token.roles = allowed.map((group) => `${ROLES.join}.${group}`);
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

  /** Nothing here may cause a gap: no session is lost, no right changes, and each reader is crash-safe. */
  async haveOrdinaryDay(level) {
    const stage = this.#stage;
    const before = this.countGaps().gaps;
    const steps = [
      () => stage.addToGroup(this.#dice.pick(this.#groups)),
      () => this.#stall(),
      () => this.#reconnect(),
    ];
    if (level >= RENEWAL_LEVEL) steps.push(() => this.#revoke());
    if (this.#database) steps.push(() => this.#killAndRestart());
    else if (this.#hasHandles) steps.push(() => this.#openHandle());
    for (const step of [...steps, ...steps.toReversed()])
      await this.#take(step);
    await this.settle();
    const count = this.countGaps().gaps - before;
    assert.ok(count === 0, `an ordinary day has had ${count} gaps`);
  }

  async disturb() {
    const steps = this.#steps();
    for (let taken = 0; taken < STEPS_PER_ROUND; taken++) {
      await this.#take(this.#dice.pick(steps));
    }
  }

  countGaps() {
    const counts = { gaps: 0, needless: 0 };
    for (const events of this.#events.values()) {
      const isPlainGap = ({ event, error }) => event === "gap" && !error;
      counts.gaps += events.filter(isPlainGap).length;
      counts.needless += countNeedlessGaps(events);
    }
    return counts;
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
    if (stage.token.groups !== this.#named) await this.#name(this.#named);
    for (const group of this.#events.keys()) {
      // An application that has ended its session knows that it is out of these, and has its gap at its return.
      if (this.#hasClosed && this.#added.includes(group)) continue;
      await this.#untilExplained(group);
    }
    this.#hasClosed = false;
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
      () => this.#takeNamedGroup(),
      () => this.#name(this.#named),
    ];
    if (this.#hasHandles) {
      steps.push(
        () => this.#openHandle(),
        () => this.#openHandle(),
        () => this.#closeHandles(),
        () => this.#closeHandles(),
      );
    }
    if (!this.#database) return steps;
    return [
      ...steps,
      () => this.#stop(),
      () => this.#stop(),
      () => this.#throwInHandler(),
      () => this.#close(),
      () => this.#hang(),
      () => this.#restart(),
      () => this.#restart(),
    ];
  }

  async #take(step) {
    const dice = this.#dice;
    await step();
    for (const group of this.#events.keys()) {
      if (dice.pick([true, false])) await this.#send(group);
    }
    await sleep(dice.pick(PAUSES_MS));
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
    this.#exitAddedGroups();
    return this.#stage.endSession();
  }

  /** These groups end with the session. So does a group of the token, if only the server has brought it back. */
  #exitAddedGroups() {
    const { groups } = this.#stage.token;
    const unnamed = this.#named.filter((group) => !groups.includes(group));
    for (const group of [...this.#added, ...unnamed]) {
      this.#record(group, { event: "exit" });
    }
  }

  #revoke() {
    const stage = this.#stage;
    stage.note("the server revokes the tokens");
    return stage.hub.revokeTokens(stage.token.user);
  }

  #takeNamedGroup() {
    const taken = this.#dice.pick(this.#named);
    return this.#name(this.#named.filter((group) => group !== taken));
  }

  /** Gives the client a token that lists `groups`. A client that can't refresh loses its session by that. */
  #name(groups) {
    this.#stage.note(`the next tokens list ${groups}`);
    this.#stage.token.groups = groups;
    this.#exitAddedGroups();
    return this.#revoke();
  }

  /** A view comes and goes, which must not disturb the loop over the same group. */
  #openHandle() {
    const { client } = this.#stage;
    const group = this.#dice.pick([...this.#named, ...this.#added]);
    const reader = `handle ${++this.#handleCount}`;
    if (client.adapter.isStopping) return;
    this.#handles.push(reader);
    client.tell("open", { reader, group });
  }

  #closeHandles() {
    const { client } = this.#stage;
    if (client.adapter.isStopping) return;
    for (const reader of this.#handles.splice(0))
      client.tell("close", { reader });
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

  async #killAndRestart() {
    await this.#stage.client.kill();
    await this.#restart();
  }

  async #throwInHandler() {
    const stage = this.#stage;
    if (stage.client.adapter.isStopping) return;
    this.#hang();
    await this.#send(DIRECT);
    await stage.allowTime(() => this.#database.hangingCount > 0);
    await stage.client.stop({ endSession: false, throws: true });
    this.#database.release();
  }

  async #close() {
    const { client } = this.#stage;
    if (client.adapter.isStopping) return;
    this.#exitAddedGroups();
    this.#hasClosed = true;
    await client.stop({ endSession: true });
    this.#database.release();
  }

  async #restart() {
    const { client } = this.#stage;
    if (!client.adapter.isStopping) return;
    this.#handles = [];
    await client.restart({ watermark: this.#database.watermark });
    for (const group of this.#joined) client.request("join", { group });
  }

  #onRead(fields, adapter) {
    const { event, group, text, error } = fields;
    if (event === "gap") return this.#record(group, { event, error });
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
