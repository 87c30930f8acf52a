/** The database of a consumer: it commits each message with its watermark, and then lets the client acknowledge it. */
import { setTimeout as sleep } from "node:timers/promises";

import { Dice } from "./dice.js";

/** Before a commit, and after it. */
const DELAYS_MS = [0, 0, 0, 3, 30];
const POLL_MS = 50;

export class Database {
  watermark;
  /** While this is `"before"` or `"after"`, the consumer stops there at its next commit. */
  hangsAt;
  /** How many more messages pass before that, without a delay. */
  passCount = 0;
  /** How many messages it has in hand there. */
  hangingCount = 0;
  #world;
  /** How many delays are drawn depends on the timing, so they must not change the steps. */
  #delays;
  #textsByKey = new Map();
  /** By group, the `key` of its last message, and the `adapter` that gave it out. */
  #last = new Map();

  constructor(world) {
    this.#world = world;
    this.#delays = new Dice(`${world.seed} delays`);
  }

  /** Ends a hang. */
  release() {
    this.hangsAt = undefined;
    this.passCount = 0;
  }

  /** Calls `commit()`, unless the process ends first or the message is a repeat that its key allows. */
  async process(message, adapter, commit) {
    await this.#dawdle("before", adapter);
    if (adapter.isStopping) return;
    if (!this.#isRepeat(message, adapter)) commit();
    this.watermark = message.watermark;
    await this.#dawdle("after", adapter);
    if (adapter.isStopping) return;
    adapter.tell("processed", { group: message.group });
  }

  /** The first message of a new process may be the one that the last had in hand. */
  #isRepeat({ group, key, text }, adapter) {
    if (key === undefined) return false;
    if ((this.#textsByKey.get(key) ?? text) !== text) {
      this.#world.fail(`two messages have the key ${key}`);
    }
    this.#textsByKey.set(key, text);
    const last = this.#last.get(group);
    this.#last.set(group, { key, adapter });
    return last?.key === key && last.adapter !== adapter;
  }

  async #dawdle(where, adapter) {
    if (this.passCount > 0) {
      if (this.hangsAt === where) this.passCount--;
      return;
    }
    const delayMs = this.#delays.pick(DELAYS_MS);
    if (delayMs > 0) await sleep(delayMs);
    if (this.hangsAt !== where) return;
    this.hangingCount++;
    while (this.hangsAt === where && !adapter.isStopping) await sleep(POLL_MS);
    this.hangingCount--;
  }
}
