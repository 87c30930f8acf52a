/** Couriers who do what you would do on a courier's page, with the same routes. */
import { setInterval } from "node:timers/promises";
import { OncewireClient } from "oncewire-client";
import { isAt, watchPosition } from "./gps.js";
import { BOTS, HOMES, KITCHEN } from "./town.js";

const GLANCE_MS = 1_000;

class Bot {
  #name;
  #place = {};
  #goal;
  #isDismissed = false;
  /** The id of the order whose food the bot has fetched. */
  #carried;
  #lastError;

  constructor(name) {
    this.#name = name;
  }

  /** Resolves once the bot is dismissed. */
  async work() {
    const client = new OncewireClient({
      getUrl: () => this.#fetch("url", { method: "POST" }),
    });
    client.group("staff");
    // A bot polls the shop and reads no message, so it needs no warnings.
    client.on("gap", () => {});
    client.start().catch((error) => this.#report(error));
    const onPosition = (json) => {
      this.#place = json;
      client
        .publish(`pos.${this.#name}`, { json }, { latest: true, ttlSeconds: 2 })
        .catch((error) => this.#report(error));
    };
    const stop = watchPosition(onPosition, () => this.#goal);
    for await (const _ of setInterval(GLANCE_MS)) {
      await this.#glance().catch((error) => this.#report(error));
      if (this.#isDismissed) break;
    }
    stop();
    await client.close();
  }

  async #glance() {
    const { me, orders = [] } = await (await this.#fetch("shop")).json();
    this.#isDismissed = !me;
    const order = orders.find(({ status }) => status === "accepted");
    if (!order) {
      this.#goal = undefined;
      const offer = orders.find(({ status }) => status === "paid");
      if (offer) await this.#act("accept", offer.id);
      return;
    }
    if (isAt(this.#place, KITCHEN)) this.#carried = order.id;
    this.#goal = this.#carried === order.id ? HOMES[order.customer] : KITCHEN;
    if (isAt(this.#place, this.#goal)) await this.#act("deliver", order.id);
  }

  #act(action, what) {
    const body = JSON.stringify({ action, what });
    return this.#fetch("shop", { method: "POST", body });
  }

  #fetch(route, options) {
    const headers = { cookie: `user=${this.#name}` };
    return fetch(`${process.env.SHOP}/api/${route}`, { ...options, headers });
  }

  #report(error) {
    if (error.message === this.#lastError) return;
    this.#lastError = error.message;
    console.log(`${this.#name}: ${error.message}`);
  }
}

await Promise.all(BOTS.map((name) => new Bot(name).work()));
