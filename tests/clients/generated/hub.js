/**
 * A hub that has something of everything that the REST API can change, and a way to see all of it.
 */
import assert from "node:assert/strict";

import { JSON_SUBPROTOCOL, JsonClient } from "../../tools/js/json_client.js";
import { fetchRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";

/** A group without members, whose name must be escaped in a URL. */
export const EMPTY_GROUP = "a b/é?&+%";

const CLIENTS = {
  ann1: {
    userId: "ann",
    groups: ["red", "blue"],
    roles: ["webpubsub.sendToGroup.red"],
  },
  ann2: { userId: "ann", groups: ["blue"] },
  bob: { userId: "bob", groups: ["red"] },
};

/** The settings of the subscription `tuned`. None is the default, so that each reset shows. */
export const TUNED = {
  groups: ["orders"],
  ackWaitSeconds: 77,
  deliveriesMax: 3,
  backoffSeconds: [7, 8],
  outstandingMax: 5,
  deliveriesPerSecond: 0.1,
  retentionSeconds: 86_400,
  backlogMax: 2 ** 40,
  backlogBytesMax: 2 ** 31,
  delaySeconds: 3_600,
  ordered: true,
};

/** A subscription's settings, and the counters that change only with its jobs. */
const SUBSCRIPTION_PROPERTIES = [
  ...Object.keys(TUNED),
  ...["paused", "waiting", "leased", "delayed", "dead", "completed"],
];

export class Hub {
  /** The configuration that a hub of this name needs. */
  static toml(name) {
    return `[[hubs.${name}.history]]
groups = "news"
[[hubs.${name}.history]]
groups = "answers"
[[hubs.${name}.presence]]
groups = "red"
`;
  }

  /** Fills the hub. Its clients are closed after test `t`. */
  static async fill(t, gateway, name) {
    const hub = new Hub();
    Object.assign(hub, { gateway, name, clients: {}, ids: {} });
    await hub.#addJobs();
    await hub.#call("POST", "groups/news/:send", { json: "old" });
    await hub.#call("POST", "groups/answers/streams/open/:append", {
      json: { from: 1, parts: [{ data: "first" }], idleTimeoutMs: 3_600_000 },
    });
    const fenced = await hub.#call("POST", "producers/billing/:fence");
    hub.producer = fenced.producer;

    const service = serviceOf(gateway, { hub: name });
    for (const [client, options] of Object.entries(CLIENTS)) {
      const { url } = await service.getClientAccessToken(options);
      hub.clients[client] = await JsonClient.connect(t, url, [
        JSON_SUBPROTOCOL,
      ]);
      hub.ids[client] = (await hub.clients[client].connected()).connectionId;
    }
    return hub;
  }

  /** Leaves the subscription `jobs` with a dead, a leased and a waiting job. In `tuned`, all three wait. */
  async #addJobs() {
    await this.#call("PUT", "subscriptions/tuned", { json: TUNED });
    await this.#call("PUT", "subscriptions/jobs", {
      json: { groups: ["orders"], ackWaitSeconds: 3_600 },
    });
    for (const json of ["dead", "leased", "waiting"])
      await this.#call("POST", "groups/orders/:send", { json });
    await this.#call("POST", "subscriptions/jobs/:settle", {
      json: { delivery: await this.#pull(), outcome: "deadLetter" },
    });
    this.lease = await this.#pull();
  }

  async #pull() {
    for (;;) {
      const { value } = await this.#call("POST", "subscriptions/jobs/:pull");
      if (value.length > 0) return value[0].delivery.id;
    }
  }

  /** The names of the clients in a page of connections, sorted. */
  namesIn({ value }) {
    const listed = value.map(({ connectionId }) => connectionId);
    return Object.keys(CLIENTS).filter((one) => listed.includes(this.ids[one]));
  }

  /** Everything that an operation could change. */
  async state() {
    const state = { clients: {}, groups: {}, history: {}, subscriptions: {} };
    for (const client of Object.keys(CLIENTS))
      state.clients[client] = await this.#clientState(client);
    for (const group of ["red", "blue", EMPTY_GROUP]) {
      const path = `groups/${encodeURIComponent(group)}/connections`;
      state.groups[group] = this.namesIn(await this.#call("GET", path));
    }
    for (const group of ["news", "answers"]) {
      const { value } = await this.#call("GET", `groups/${group}/messages`);
      state.history[group] = value.map(
        ({ data, stream }) => stream?.error?.name ?? data,
      );
    }
    for (const report of (await this.#call("GET", "subscriptions")).value) {
      state.subscriptions[report.name] = {};
      for (const property of SUBSCRIPTION_PROPERTIES)
        state.subscriptions[report.name][property] = report[property] ?? null;
    }
    const probe = await this.#fetch("POST", "groups/nobody/:send", {
      json: "probe",
      headers: { "x-oncewire-producer": this.producer },
    });
    state.isFenced = probe.status === 409;
    return state;
  }

  /** Returns "closed", or the client's permissions for `red` and the messages that it has got since the last call. */
  async #clientState(name) {
    const [client, id] = [this.clients[name], this.ids[name]];
    // A connection gets its messages in order, so none is on its way once this one has arrived.
    await this.#call("POST", `connections/${id}/:send`, { json: "marker" });
    await until(
      `the marker or the end of ${name}`,
      () => client.closedWith || client.frames.at(-1)?.data === "marker",
    );
    if (client.closedWith) return "closed";

    const messages = client.of("message").slice(0, -1);
    client.frames.length = 0;
    const state = {
      got: messages.map(({ dataType, data }) => ({ [dataType]: data })),
    };
    for (const permission of ["sendToGroup", "joinLeaveGroup"]) {
      const path = `permissions/${permission}/connections/${id}?targetName=red`;
      state[permission] = (await this.#fetch("HEAD", path)).status === 200;
    }
    return state;
  }

  #fetch(method, path, options) {
    return fetchRest(this.gateway, method, `${this.name}/${path}`, options);
  }

  async #call(method, path, options) {
    const { status, body } = await this.#fetch(method, path, options);
    assert.ok(status < 300, `${method} ${path}: ${JSON.stringify(body)}`);
    return body;
  }
}
