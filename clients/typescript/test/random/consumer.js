/** A world whose client is the guide's consumer that can be killed: it has a store, and commits its watermark. */
import { setTimeout as sleep } from "node:timers/promises";

import { until, within } from "../support/scene.js";
import { Dice } from "./dice.js";
import { World } from "./world.js";

/** Before a commit, after it, and around a write to the store. */
const DELAYS_MS = [0, 0, 0, 3, 30];
const RESTART_DELAY_MS = 100;
const POLL_MS = 50;

const pause = async (ms) => ms > 0 && sleep(ms);
const never = () => new Promise(() => {});

export class ConsumerWorld extends World {
  /** What outlasts a process: the client's store, and the application's own database. */
  #entries = new Map();
  #watermark;
  /** One run of the application. Once it `isDead`, nothing that it does has an effect. */
  #process;
  /** How many delays are drawn depends on the timing, so they must not change the steps. */
  #delays = new Dice(`${this.seed} delays`);

  async startApplication(t) {
    t.after(() => this.#kill());
    await within("the start", this.#launch().started);
  }

  /** Ends the process by `close`, `suspend` or `kill`. */
  async stop(way) {
    this.note(`the consumer stops by ${way}`);
    const process = this.#process;
    if (process.isStopping) return;
    process.isStopping = true;
    if (way === "close") this.record({ event: "sessionEnd" });
    if (way !== "kill") await within(`the ${way}`, this.client[way]());
    this.#kill();
  }

  /** Makes the process stop `"before"` or `"after"` its next commit, until it ends or the world settles. */
  hang(where) {
    this.note(`the consumer hangs ${where} its next commit`);
    this.#process.hangsAt = where;
  }

  /** Starts the next process, unless one is running. */
  restart() {
    if (this.#process.isStopping) this.#launch();
  }

  get isRunning() {
    return !this.#process.isStopping;
  }

  async settle() {
    this.restart();
    this.#process.hangsAt = undefined;
    await super.settle();
  }

  async awaitedReaders() {
    await until("the consumer's joins", () => this.#process.hasJoined);
    return super.awaitedReaders();
  }

  async close() {
    this.restart();
    this.#process.isStopping = true;
    await super.close();
  }

  #kill() {
    this.#process.isDead = true;
    this.#process.isStopping = true;
    this.#process.onKilled();
    this.link.cut();
    // This only frees its timers. It has no socket, and its store never answers again.
    this.client.suspend().catch(() => {});
  }

  #launch() {
    this.note("the consumer starts");
    const process = { isStopping: false, isDead: false };
    this.#process = process;
    const client = this.newClient({
      store: this.#storeOf(process),
      acknowledge: "processed",
      watermark: () => this.#watermark,
      isAlive: () => !process.isDead,
    });
    process.started = client.start();
    const killed = new Promise((resolve) => (process.onKilled = resolve));
    const ended = Promise.race([this.#run(client, process), killed]);
    this.track("the consumer", ended, { isLasting: true });
    return process;
  }

  async #run(client, process) {
    try {
      await process.started;
    } catch (error) {
      // A start fails if the token route answers with garbage.
      this.note(`  the start fails with ${error}`);
      await sleep(RESTART_DELAY_MS);
      if (!process.isStopping) this.#launch();
      return;
    }
    try {
      for (const group of this.groups) await this.#join(client, group);
      process.hasJoined = true;
      for await (const message of client.messages()) {
        await this.#dawdle(process, "before");
        if (process.isStopping) return;
        this.#watermark = message.watermark;
        this.onMessage(message);
        await this.#dawdle(process, "after");
        if (process.isStopping) return;
        void message.processed();
      }
    } catch (error) {
      if (!process.isStopping) throw error;
    }
  }

  async #dawdle(process, where) {
    await pause(this.#delays.pick(DELAYS_MS));
    while (process.hangsAt === where && !process.isStopping) {
      await sleep(POLL_MS);
    }
  }

  async #join(client, group) {
    const reader = this.inboxes.get(group);
    if (this.rights[group] !== "named") {
      const { complete } = await client.join(group);
      if (complete === false) this.onGap(reader);
    }
    if (!reader.isOwed) this.onReady(reader);
  }

  #storeOf(process) {
    const delay = async () => {
      await pause(this.#delays.pick(DELAYS_MS));
      if (process.isDead) await never();
    };
    return {
      open: async () => new Map(this.#entries),
      write: async (changes) => {
        await delay();
        for (const [key, value] of changes) {
          if (value === undefined) this.#entries.delete(key);
          else this.#entries.set(key, value);
        }
        await delay();
      },
      close: async () => {},
    };
  }
}
