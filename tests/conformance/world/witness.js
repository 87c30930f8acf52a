/** A member of all groups, on a direct socket and without the client. It never loses its session, and what it receives is the truth. */
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { until, within } from "../../tools/js/waiting.js";
import { connect } from "../wire/socket.js";

const RETRY_MS = 100;

export class Witness {
  #url;
  #onMessage;
  #socket;
  #isConnected = false;
  #hasEnded = false;
  #sequenceId = 0;
  #ackId = 0;
  /** By ack id, the `frame` of each unanswered request, and its `onAck`. */
  #requests = new Map();

  /** It calls `onMessage(frame)` for each message. */
  static async start(t, hub, groups, onMessage) {
    const witness = new Witness();
    witness.#onMessage = onMessage;
    witness.#url = hub.clientUrl({ roles: ["webpubsub.sendToGroup"], groups });
    t.after(() => {
      witness.#hasEnded = true;
      witness.#socket?.destroy();
    });
    void witness.#stayConnected();
    await until("the witness's session", () => witness.#isConnected);
    return witness;
  }

  /** Sends a request, and waits until it has taken effect. */
  async request(fields) {
    const frame = { ...fields, ackId: ++this.#ackId };
    const acked = new Promise((onAck) =>
      this.#requests.set(frame.ackId, { frame, onAck }),
    );
    this.#socket?.send(frame);
    const { success, error } = await within("the witness's ack", acked);
    assert.ok(success || error.name === "Duplicate", JSON.stringify(error));
  }

  async #stayConnected() {
    while (!this.#hasEnded) {
      const onFrame = (frame) => this.#onFrame(frame);
      this.#socket = await connect(this.#url, onFrame).catch(() => undefined);
      if (this.#hasEnded) this.#socket?.destroy();
      for (const { frame } of this.#requests.values()) {
        this.#socket?.send(frame);
      }
      await this.#socket?.closed;
      await sleep(RETRY_MS);
    }
  }

  #onFrame(frame) {
    if (frame.event === "connected") this.#onConnected(frame);
    if (frame.type === "ack") this.#onAck(frame);
    if (frame.type === "message") this.#receive(frame);
  }

  #receive(frame) {
    if (frame.sequenceId > this.#sequenceId) {
      this.#sequenceId = frame.sequenceId;
      this.#onMessage(frame);
    }
    // After a restart, new messages wait for this. One with a short life would expire meanwhile.
    this.#socket.send({ type: "sequenceAck", sequenceId: this.#sequenceId });
  }

  #onConnected({ connectionId, reconnectionToken }) {
    const url = new URL(this.#url);
    url.search = new URLSearchParams({
      awps_connection_id: connectionId,
      awps_reconnection_token: reconnectionToken,
    });
    this.#url = url.href;
    this.#isConnected = true;
  }

  #onAck(ack) {
    // The next socket repeats the requests in their order.
    if (ack.error?.name === "InternalServerError") {
      this.#socket.destroy();
      return;
    }
    this.#requests.get(ack.ackId)?.onAck(ack);
    this.#requests.delete(ack.ackId);
  }
}
