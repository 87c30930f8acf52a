/** A member of all groups, on a direct socket and without our client. What it receives is the truth. */
import assert from "node:assert/strict";
import { once } from "node:events";

import WebSocket from "ws";

import { until } from "../support/scene.js";

export class Witness {
  /** By group, the `{ id, sentAt }` of its messages, in the hub's order. */
  logs = new Map();
  #socket;
  #ackId = 0;
  #acks = [];

  static async start(t, hub, groups) {
    const witness = new Witness();
    for (const group of groups) witness.logs.set(group, []);
    const roles = ["webpubsub.sendToGroup"];
    const url = await hub.clientUrl({ roles, groups });
    const socket = new WebSocket(url, "json.webpubsub.azure.v1");
    t.after(() => socket.terminate());
    socket.on("message", (text) => witness.#onFrame(JSON.parse(text)));
    await once(socket, "message");
    witness.#socket = socket;
    return witness;
  }

  /** Publishes to each group, and waits for the acks. `dataFor()` returns the JSON of one message. */
  async publish(groups, dataFor) {
    for (const group of groups) {
      const request = { type: "sendToGroup", group, ackId: ++this.#ackId };
      const content = { dataType: "json", data: dataFor() };
      this.#socket.send(JSON.stringify({ ...request, ...content }));
    }
    await until("the witness's acks", () => this.#acks.length === this.#ackId);
    for (const ack of this.#acks.slice(-groups.length)) {
      assert.ok(ack.success, JSON.stringify(ack));
    }
  }

  #onFrame(frame) {
    if (frame.type === "ack") this.#acks.push(frame);
    if (frame.type === "message") this.logs.get(frame.group).push(frame.data);
  }
}
