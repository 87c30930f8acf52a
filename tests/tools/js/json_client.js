/**
 * A JSON subprotocol client built directly on `ws`. It exposes what the official client hides: single frames, the
 * handshake response, and manual resumption.
 */
import assert from "node:assert/strict";

import WebSocket from "ws";

import { until, within } from "./waiting.js";

export const JSON_SUBPROTOCOL = "json.webpubsub.azure.v1";
export const RELIABLE_SUBPROTOCOL = "json.reliable.webpubsub.azure.v1";

/** Attempts a handshake that must be refused, and returns `{ status, body }`. */
export async function refusal(url, offer = [JSON_SUBPROTOCOL], options = {}) {
  const socket = new WebSocket(url, offer, options);
  const answer = new Promise((resolve, reject) => {
    socket.on("unexpected-response", (_, response) => {
      let body = "";
      response
        .on("data", (data) => (body += data))
        .on("end", () => resolve({ status: response.statusCode, body }));
    });
    socket.on("open", () => reject(new Error("the handshake was accepted")));
    socket.on("error", reject);
  });
  try {
    return await within("the answer to a handshake", answer);
  } finally {
    socket.on("error", () => {}).terminate();
  }
}

export class JsonClient {
  /** Connects to a client URL; it is closed after test `t`. `options` go to the WebSocket library. */
  static async connect(t, url, offer = [RELIABLE_SUBPROTOCOL], options = {}) {
    const client = new this();
    Object.assign(client, { url, offer, frames: [], pongs: 0 });
    t.after(() => client.socket.terminate());
    await client.#open(url, options);
    return client;
  }

  /** Waits for the `connected` frame and returns it. */
  async connected() {
    const isConnected = (frame) =>
      frame.type === "system" && frame.event === "connected";
    return until("connected", () => this.frames.find(isConnected));
  }

  /** Sends frames in one go. */
  send(...frames) {
    for (const frame of frames) this.socket.send(JSON.stringify(frame));
  }

  /** Parses a frame. A subclass can read another encoding. */
  decode(bytes) {
    return JSON.parse(bytes);
  }

  /** The frames of a type. */
  of(type) {
    return this.frames.filter((frame) => frame.type === type);
  }

  /** Waits for so many frames of a type. */
  received(type, count) {
    return until(
      `${count} frames ${type}`,
      () => this.of(type).length >= count && this.of(type),
    );
  }

  /** Waits for the ack of an id and returns the last one. */
  ack(ackId, count = 1) {
    const acks = () => this.of("ack").filter((frame) => frame.ackId === ackId);
    return until(`ack ${ackId}`, () => acks().length >= count && acks().at(-1));
  }

  /** Waits for the answers to both kinds of pings. */
  async ping() {
    const [pongs, frames] = [this.pongs, this.of("pong").length];
    this.socket.ping();
    this.send({ type: "ping" });
    await until(
      "pongs",
      () => this.pongs > pongs && this.of("pong").length > frames,
    );
  }

  /** Drops the socket without a close frame. */
  async lose() {
    // The first frame of a new session has the token that a resume needs.
    await until("the first frame", () => this.frames.length > 0);
    this.socket.terminate();
    await this.closed();
  }

  /** Resumes the session on a new socket, and waits until the gateway has shown whether it still exists. */
  async recover(target = this.url) {
    const { connectionId, reconnectionToken } = await this.connected();
    const url = new URL(target);
    url.searchParams.set("awps_connection_id", connectionId);
    url.searchParams.set("awps_reconnection_token", reconnectionToken);
    await until("the gateway to be ready", async () => {
      try {
        await this.#open(url, {});
        return true;
      } catch (error) {
        assert.match(error.message, /503/);
        return false;
      }
    });
  }

  /** Renews the session at the gateway and with the token of a client URL. Returns the `renewed` frame. */
  async renew(clientUrl) {
    const url = new URL(clientUrl);
    url.searchParams.set(
      "oncewire_token",
      url.searchParams.get("access_token"),
    );
    const renewals = () =>
      this.frames.filter(({ event }) => event === "renewed");
    const count = renewals().length;
    await this.recover(url);
    return until("the renewal", () => renewals()[count]);
  }

  /** Closes the socket and waits for its end. */
  async close(code = 1000) {
    this.socket.close(code);
    return this.closed();
  }

  /** Waits for the socket's end and returns its code. */
  closed() {
    return until("the end of a socket", () => this.closedWith);
  }

  async #open(url, options) {
    const socket = new WebSocket(url, this.offer, options);
    this.socket = socket;
    this.closedWith = undefined;
    socket.on("pong", () => this.pongs++);
    socket.on("message", (data) => this.frames.push(this.decode(data)));
    socket.on("close", (code) => (this.closedWith = code));
    const opened = new Promise((resolve, reject) =>
      socket.once("open", resolve).once("error", reject),
    );
    await within("the handshake of a JSON client", opened);
    socket.on("error", () => {});
  }
}
