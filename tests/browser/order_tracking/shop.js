/** Runs examples/order-tracking, breaks it, and operates its pages in Chromium. */
import assert from "node:assert/strict";
import { createRequire } from "node:module";
import path from "node:path";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { PATIENCE_MS, until } from "../../tools/js/waiting.js";
import { RunningExample } from "../support/example.js";
import { Link } from "./link.js";

/** The example installs its packages when it starts. */
const require = createRequire(repositoryFile("examples/order-tracking/run"));

export class Shop extends RunningExample {
  static async start(t, command, variables) {
    const shop = await super.start(t, command, variables);
    const printed = (name) => shop.output.match(`${name}='(.*)'`)[1];
    shop.hub = new Hub("shop", printed("ONCEWIRE_CONNECT"), {
      retrySeconds: PATIENCE_MS / 1_000,
    });
    const Database = require("libsql");
    const file = printed("DATABASE");
    const options = { timeout: PATIENCE_MS };
    shop.database = new Database(file, options);
    shop.mail = new Database(path.join(file, "../mail.db"), options);
    return shop;
  }

  rows(query, ...values) {
    return this.database.prepare(query).all(values);
  }

  /** Signs in behind a link of its own. */
  async signIn(name, contextOptions = { reducedMotion: "reduce" }) {
    const link = await Link.open();
    const page = await this.open({ proxy: link.proxy, ...contextOptions });
    const user = new User(name, page, link);
    await user.press(name);
    await page.waitForSelector(".screen");
    return user;
  }

  /** Calls a route as a user, from another device. */
  fetch(name, route, options) {
    const headers = { cookie: `user=${name}`, connection: "close" };
    return fetch(`${this.origin}/api/${route}`, { ...options, headers });
  }

  async act(name, action, what) {
    const body = JSON.stringify({ action, what });
    return (await this.fetch(name, "shop", { method: "POST", body })).status;
  }

  /** Returns the new order's id. */
  async order(name) {
    assert.equal(await this.act(name, "order", "Ramen"), 200);
    return this.lastOrder(name).id;
  }

  lastOrder(name) {
    const query = "SELECT * FROM orders WHERE customer = ? ORDER BY id DESC";
    return this.rows(query, name)[0];
  }

  async url(name) {
    const response = await this.fetch(name, "url", { method: "POST" });
    assert.equal(response.status, 200);
    return response.text();
  }

  signal(name, signal) {
    process.kill(this.processes(name).at(-1), signal);
  }

  /** Kills these processes, and waits until the launcher has started others. */
  async kill(...names) {
    const count = () => names.flatMap((name) => this.processes(name)).length;
    const expected = count() + names.length;
    for (const name of names) this.signal(name, "SIGKILL");
    await until("the new processes", () => count() === expected);
    await until("the server", () => this.fetch("", "shop").catch(() => false));
  }

  /** Ends the users' sessions, as a long time offline does. */
  async endSessions(users) {
    for (const { name } of users) {
      await this.hub.request("POST", `users/${name}/:closeConnections`);
    }
  }

  /** Sends a frame on a new socket, without our client. Returns `done`, the error's name, or `no socket`. */
  async attempt(url, frame) {
    this.intruder ??= await this.open();
    return this.intruder.evaluate(attemptInPage, { url, frame });
  }
}

/** A socket that has joined stays open, and collects its messages in `overheard`. */
function attemptInPage({ url, frame }) {
  window.overheard ??= [];
  const socket = new WebSocket(url, "json.webpubsub.azure.v1");
  socket.onopen = () => socket.send(JSON.stringify({ ...frame, ackId: 1 }));
  return new Promise((resolve) => {
    socket.onclose = () => resolve("no socket");
    socket.onmessage = ({ data }) => {
      const { type, error, data: payload } = JSON.parse(data);
      if (type === "message") window.overheard.push(payload);
      if (type !== "ack") return;
      resolve(error?.name ?? "done");
      if (error || frame.type !== "joinGroup") socket.close();
    };
  });
}

class User {
  /** Every message that has reached the page's sockets, whether it was shown or not. */
  received = [];

  constructor(name, page, link) {
    Object.assign(this, { name, page, link });
    page.on("websocket", (socket) =>
      socket.on("framereceived", ({ payload }) => {
        const frame = JSON.parse(payload);
        if (frame.type === "message") this.received.push(frame);
      }),
    );
  }

  press(name, within = "body") {
    const button = { name, exact: true };
    return this.page.locator(within).getByRole("button", button).click();
  }

  /** Presses an order's button. */
  handle(id, action) {
    return this.press(action, `article[data-id="${id}"]`);
  }

  dismiss(name) {
    return this.press("Dismiss", `li[data-name="${name}"]`);
  }

  /** The orders as shown, oldest first. */
  async orders() {
    const shown = await this.#data("article");
    return shown
      .map(({ id, status }) => ({ id: Number(id), status }))
      .reverse();
  }

  /** The couriers on the map, each with the time of the position. */
  async pins() {
    const shown = await this.#data(".pin");
    return Object.fromEntries(
      shown.map(({ name, time }) => [name, Number(time)]),
    );
  }

  /** The dispatcher's list, such as `{ Sam: "online" }`. */
  async couriers() {
    const shown = await this.#data("li");
    return Object.fromEntries(shown.map(({ name, state }) => [name, state]));
  }

  /** Waits for a position that is taken after this call. */
  async follows(name) {
    const now = Date.now();
    await until(
      `${name} on ${this.name}'s map`,
      async () => (await this.pins())[name] > now,
    );
  }

  #data(selector) {
    return this.page.$$eval(selector, (all) =>
      all.map((one) => ({ ...one.dataset })),
    );
  }
}
