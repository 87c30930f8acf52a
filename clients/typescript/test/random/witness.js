/** A member of all groups, on a direct socket and without our client. What it receives is the truth. */
import assert from "node:assert/strict";
import { once } from "node:events";

import WebSocket from "ws";

import { until } from "../support/scene.js";

export class Witness {
  /** By group, the JSON of its messages, in the hub's order. */
  logs = new Map();
  #socket;
  #ackId = 0;
  #acks = [];
  #onMessage;

  /** It calls `onMessage(json)` for each message. */
  static async start(t, hub, groups, onMessage) {
    const witness = new Witness();
    witness.#onMessage = onMessage;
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

  /** Publishes to each group, and waits for the acks. `dataFor(group)` returns the JSON of one message. */
  async publish(groups, dataFor, options) {
    for (const group of groups) {
      const request = { type: "sendToGroup", group, ackId: ++this.#ackId };
      const content = { dataType: "json", data: dataFor(group), ...options };
      this.#socket.send(JSON.stringify({ ...request, ...content }));
    }
    await until("the witness's acks", () => this.#acks.length === this.#ackId);
    for (const ack of this.#acks.slice(-groups.length)) {
      assert.ok(ack.success, JSON.stringify(ack));
    }
  }

  /** Waits until it has all that the hub has stored so far. An ack follows the messages of earlier records. */
  catchUp() {
    return this.publish(["unread"], () => 0);
  }

  #onFrame(frame) {
    if (frame.type === "ack") this.#acks.push(frame);
    if (frame.type !== "message") return;
    this.logs.get(frame.group).push(frame.data);
    this.#onMessage(frame.data);
  }
}
