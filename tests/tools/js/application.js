/**
 * Controls the application behind a gateway's event handlers. A real process (`application_process.js`)
 * receives the requests, and the test chooses the responses through this module.
 */
import assert from "node:assert/strict";

import { repositoryFile, startCommand } from "./processes.js";
import { until, within } from "./waiting.js";

/** A response that accepts a `connect` event. `grant` is the optional body. */
export const accept = (grant, more) => ({
  success: grant === undefined ? [] : [grant],
  ...more,
});

/** A response to a user event. Without arguments there is no reply. */
export const reply = (data, dataType, more) => ({
  success: [
    Buffer.isBuffer(data) ? { base64: data.toString("base64") } : data,
    dataType,
  ],
  ...more,
});

/** A response that refuses a `connect` or user event. */
export const refuse = (code, text, more) => ({ fail: [code, text], ...more });

/** A filter for events of this kind. */
export const ofKind = (kind) => (event) => event.kind === kind;

export class Application {
  /**
   * Starts an application for these hubs. Stop it after the gateway, which would otherwise wait for it. Events of a
   * hub whose name ends in `!` are answered at once, and counted.
   */
  static async start(...hubs) {
    const application = new Application();
    application.events = [];
    application.preflights = [];
    application.turnedAway = [];
    application.cancelled = [];
    application.errors = [];
    application.answers = {};
    application.past = new Set();
    const script = repositoryFile("tests/tools/js/application_process.js");
    const onLine = (stream, line) => {
      if (stream === "stdout") application.#hear(JSON.parse(line));
      else application.errors.push(line);
    };
    application.process = startCommand(process.execPath, [script, ...hubs], {
      onLine,
    });
    await until("the application's start", () => application.url);
    return application;
  }

  /** The table of the gateway's configuration that sends it a hub's events. */
  toml(hub, more = "") {
    return `
      [[hubs."${hub}".event_handlers]]
      url_template = "${this.url}"
      user_event_pattern = "*"
      system_events = ["connect", "connected", "disconnected"]
      ${more}
    `;
  }

  /** Clears recorded state at the start of a test. Events from an earlier test's sessions may still arrive. */
  forget() {
    for (const { context } of this.events) this.past.add(context.connectionId);
    this.events.length = 0;
    this.preflights.length = 0;
    this.turnedAway.length = 0;
    this.cancelled.length = 0;
    this.answers = {};
  }

  /**
   * Sets the response to a hub's events; the default is success. `answer` is a response, or a possibly async
   * function from the event to a response.
   */
  answer(hub, kind, answer) {
    this.answers[`${hub}/${kind}`] = answer;
  }

  /** Events of a hub, in the order of their arrival. */
  of(hub, ...kinds) {
    return this.events.filter(
      (event) =>
        event.hub === hub && (kinds.length === 0 || kinds.includes(event.kind)),
    );
  }

  /** Waits until `count` events of these kinds have come and returns them. */
  async seen(hub, count, ...kinds) {
    await until(
      `${count} events (${kinds}) of ${hub}`,
      () => this.of(hub, ...kinds).length >= count,
    );
    return this.of(hub, ...kinds);
  }

  /** How many events a counted hub has had, by kind. */
  async counts(hub) {
    this.counted = undefined;
    this.#say({ count: true });
    await until("the application's counts", () => this.counted);
    return this.counted[hub] ?? {};
  }

  /** Sets whether all events are answered with 503. `turnedAway` collects their headers. */
  setDown(down) {
    this.#say({ down });
  }

  async stop() {
    if (!this.process) return;
    const { child, ended } = this.process;
    this.process = undefined;
    child.stdin.end();
    const end = await within("the application's end", ended);
    // The middleware logs this for connection state that it did not write.
    const errors = this.errors.filter(
      (line) => !line.startsWith("Unexpected state format"),
    );
    assert.deepEqual(
      [end, errors],
      [{ code: 0, signal: null }, []],
      "the application ended badly",
    );
  }

  #say(line) {
    this.process?.child.stdin.write(`${JSON.stringify(line)}\n`);
  }

  async #hear({ url, preflight, turnedAway, cancelled, counts, event }) {
    if (url) this.url = url;
    if (preflight) this.preflights.push(preflight);
    if (turnedAway) this.turnedAway.push(turnedAway);
    if (cancelled) this.cancelled.push(cancelled);
    if (counts) this.counted = counts;
    if (!event) return;
    if (!this.past.has(event.context.connectionId)) this.events.push(event);
    if (event.kind !== "connect" && event.kind !== "user") return;
    const answer = this.answers[`${event.hub}/${event.kind}`] ?? {};
    this.#say({
      id: event.id,
      ...(typeof answer === "function" ? await answer(event) : answer),
    });
  }
}

/** Blocks callers until it is opened. */
export class Gate {
  constructor() {
    this.waiting = 0;
    this.passed = new Promise((open) => (this.open = open));
  }

  async pass() {
    this.waiting++;
    await this.passed;
  }
}
