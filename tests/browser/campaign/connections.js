/** REST calls and a reliable session that carry on while gateways are killed. They throw at anything else. */
import assert from "node:assert/strict";
import { createHmac, randomInt, randomUUID } from "node:crypto";
import { createRequire } from "node:module";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep } from "../../tools/js/waiting.js";

const WebSocket = createRequire(repositoryFile("tests/tools/js/package.json"))(
  "ws",
);

export const SUBSCRIPTION = "jobs";
const RETRY_MS = 100;

const anyOf = (endpoints) => endpoints[randomInt(endpoints.length)];

function sign(claims) {
  const parts = [
    { typ: "JWT", alg: "HS256" },
    { exp: Math.floor(Date.now() / 1000) + 86_400, ...claims },
  ];
  const input = parts
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${input}.${createHmac("sha256", ACCESS_KEY).update(input).digest("base64url")}`;
}

/** The URL of `path` below the hub's client endpoint, with a token that has these claims. */
export function clientUrl(endpoint, claims, path = "") {
  const aud = `${endpoint}/client/hubs/chat`;
  return `${aud}${path}?access_token=${sign({ aud, ...claims })}`;
}

/** Repeats a request, each time at any gateway, until one accepts or refuses it. Returns `status` and `body`. */
export async function rest(endpoints, method, path, json) {
  const headers = { "content-type": "application/json" };
  // An append must be safe to repeat without an id.
  if (path.endsWith(":send")) headers["x-ms-client-request-id"] = randomUUID();
  for (; ; await sleep(RETRY_MS)) {
    const url = `${anyOf(endpoints)}/api/hubs/chat/${path}?api-version=2024-12-01`;
    headers.authorization = `Bearer ${sign({ aud: url })}`;
    let response, text;
    try {
      response = await fetch(url, {
        method,
        headers,
        body: JSON.stringify(json),
      });
      text = await response.text();
    } catch {
      continue;
    }
    if (response.status < 500 && response.status !== 429)
      return { status: response.status, body: text && JSON.parse(text) };
  }
}

/** The body of a request that must succeed. */
export async function call(endpoints, method, path, json) {
  const { status, body } = await rest(endpoints, method, path, json);
  assert.ok(
    status < 300,
    `${method} ${path}: ${status} ${JSON.stringify(body)}`,
  );
  return body;
}

export class Session {
  #requests = new Map();
  #ackId = 0;
  #sequenceId = 0;

  /** `onFrame` gets each frame, but no message twice. `onSocket` runs for each socket, after open requests were resent. */
  constructor(endpoints, { claims, query = "", onFrame, onSocket }) {
    Object.assign(this, { endpoints, claims, query, onFrame, onSocket });
    this.timer = setInterval(
      () => this.send({ type: "sequenceAck", sequenceId: this.#sequenceId }),
      250,
    );
    this.#connect();
  }

  /** Sends frames in one write, or drops them if there is no socket. */
  send(...frames) {
    if (this.socket.readyState !== WebSocket.OPEN) return;
    this.tcp.cork();
    for (const frame of frames) this.socket.send(JSON.stringify(frame));
    this.tcp.uncork();
  }

  /** Repeats a frame until it gets its ack. `onAck` runs before the next frame is handled. */
  request(frame, onAck) {
    const request = { frame: { ...frame, ackId: ++this.#ackId }, onAck };
    this.#requests.set(this.#ackId, request);
    this.send(request.frame);
  }

  close() {
    this.isClosed = true;
    clearInterval(this.timer);
    this.socket.close(1000);
  }

  #connect() {
    if (this.isClosed) return;
    let url = `${clientUrl(anyOf(this.endpoints), this.claims)}${this.query}`;
    if (this.connected) {
      const { connectionId, reconnectionToken } = this.connected;
      url = `${url.split("?")[0]}?${new URLSearchParams({ awps_connection_id: connectionId, awps_reconnection_token: reconnectionToken })}`;
    }
    this.socket = new WebSocket(url, "json.reliable.webpubsub.azure.v1");
    this.socket.on("upgrade", (response) => (this.tcp = response.socket));
    this.socket.on("open", () => {
      for (const { frame } of this.#requests.values()) this.send(frame);
      this.onSocket?.();
    });
    this.socket.on("message", (data) => this.#receive(JSON.parse(data)));
    this.socket.on("error", (error) =>
      assert.doesNotMatch(error.message, /server response: 4/),
    );
    this.socket.on("close", (code, reason) => {
      assert.ok(
        this.isClosed || (code !== 1007 && code !== 1008),
        `a session has ended: ${code} ${reason}`,
      );
      setTimeout(() => this.#connect(), RETRY_MS);
    });
  }

  #receive(frame) {
    if (this.isClosed) return;
    if (frame.type === "message") {
      if (frame.sequenceId <= this.#sequenceId) return;
      this.#sequenceId = frame.sequenceId;
    }
    if (frame.event === "connected") this.connected = frame;
    if (frame.type !== "ack") return this.onFrame(frame);
    const request = this.#requests.get(frame.ackId);
    if (!request) return;
    if (frame.error?.name === "InternalServerError")
      return void setTimeout(() => this.send(request.frame), RETRY_MS);
    this.#requests.delete(frame.ackId);
    request.onAck({
      ...frame,
      success: frame.success || frame.error.name === "Duplicate",
    });
  }
}
