/**
 * An HTTP/1.1 and HTTP/2 client that sends paths and headers as they are given. `fetch` would resolve dots and add headers.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import http from "node:http";
import http2 from "node:http2";
import https from "node:https";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";
import { createSecureContext } from "node:tls";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { until, within } from "../../tools/js/waiting.js";
import { defer } from "./programs.js";

/** It is shared, because creating one for each connection is slow. */
const secureContext = createSecureContext();

/** Returns an access token with these claims. */
export function sign(claims) {
  const encode = (value) =>
    Buffer.from(JSON.stringify(value)).toString("base64url");
  const unsigned = `${encode({ alg: "HS256" })}.${encode({ exp: 4_000_000_000, ...claims })}`;
  return `${unsigned}.${createHmac("sha256", ACCESS_KEY).update(unsigned).digest("base64url")}`;
}

export class HttpClient {
  /** With `version` 2, all requests share one connection, as those of a page do. */
  constructor(t, { endpoint, hub, version }) {
    Object.assign(this, { t, endpoint, hub, version });
    if (version !== 2) return;
    this.session = http2.connect(endpoint, {
      maxSendHeaderBlockLength: 1 << 20,
      secureContext,
    });
    // Its requests report the error.
    this.session.on("error", () => {});
    defer(
      t,
      () =>
        new Promise((resolve) =>
          this.session.destroyed ? resolve() : this.session.close(resolve),
        ),
    );
  }

  /** Starts a request. Returns the `request` to write to, `cancel()`, and a promise of the `response`. */
  start(method, path, headers = {}) {
    let request;
    let response;
    if (this.session) {
      request = this.session.request(
        { ":method": method, ":path": path, ...headers },
        { endStream: method === "GET" },
      );
      response = new Promise((resolve, reject) => {
        request.on("response", (head) =>
          resolve({ status: head[":status"], headers: head, stream: request }),
        );
        request
          .on("error", reject)
          .on("close", () => reject(new Error("closed without a response")));
      });
    } else {
      request = this.#startHttp1(method, path, headers);
      response = once(request, "response").then(([stream]) => ({
        status: stream.statusCode,
        headers: stream.headers,
        stream,
      }));
    }
    request.on("error", () => {});
    // Node.js 20 can crash if a stream of HTTP/2 is destroyed together with its session.
    const cancel = () =>
      this.session
        ? request.resume().close(http2.constants.NGHTTP2_CANCEL)
        : request.destroy();
    defer(this.t, cancel);
    return {
      request,
      cancel,
      response: within(
        `a response to ${method} ${path.slice(0, 100)}`,
        response,
      ),
    };
  }

  /** Returns the full path and the headers of a REST request. `path` follows the hub. */
  restHead(path, headers) {
    const target = `/api/hubs/${this.hub}/${path}${path.includes("?") ? "&" : "?"}api-version=2024-12-01`;
    const authorization = `Bearer ${sign({ aud: this.endpoint + target })}`;
    return [
      target,
      { authorization, "content-type": "text/plain", ...headers },
    ];
  }

  /** Sends a REST request. Returns `status`, `headers`, and `body` as text. */
  async rest(method, path, { headers, body = "" } = {}) {
    const length = { "content-length": Buffer.byteLength(body) };
    const { request, response } = this.start(
      method,
      ...this.restHead(path, { ...length, ...headers }),
    );
    request.end(body || undefined);
    const { stream, ...head } = await response;
    return { ...head, body: await text(stream) };
  }

  /** Sends text to a group, and expects 202. */
  async send(group, body, headers) {
    const response = await this.rest(
      "POST",
      `groups/${encodeURIComponent(group)}/:send`,
      { body, headers },
    );
    assert.equal(
      response.status,
      202,
      `${group.slice(0, 100)}: ${response.body}`,
    );
    return response;
  }

  /** Returns the query of a client's URL, with a token that may join and send everywhere. */
  clientQuery(claims) {
    const role = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
    return `?access_token=${sign({ aud: `${this.endpoint}/client/hubs/${this.hub}`, role, ...claims })}`;
  }

  /** Opens a WebSocket, and returns the stream of its frames. Like a browser, it uses HTTP/2 only if the server offers that. */
  async openWebSocket(claims) {
    const path = `/client/hubs/${this.hub}${this.clientQuery(claims)}`;
    const headers = {
      "sec-websocket-version": 13,
      "sec-websocket-protocol": "json.webpubsub.azure.v1",
    };
    // The server's settings come before any response.
    await this.rest("HEAD", "groups/room");
    if (this.session?.remoteSettings.enableConnectProtocol) {
      const { status, stream } = await this.start("CONNECT", path, {
        ":protocol": "websocket",
        ...headers,
      }).response;
      assert.equal(status, 200);
      return stream;
    }
    const upgrade = {
      connection: "upgrade",
      upgrade: "websocket",
      "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
    };
    const request = this.#startHttp1("GET", path, {
      ...upgrade,
      ...headers,
    }).end();
    const [{ statusCode }, socket, firstBytes] = await Promise.race([
      once(request, "upgrade"),
      once(request, "response"),
    ]);
    assert.equal(statusCode, 101);
    defer(this.t, () => socket.destroy());
    socket.unshift(firstBytes);
    return socket.on("error", () => {});
  }

  #startHttp1(method, path, headers) {
    const { request } = this.endpoint.startsWith("https") ? https : http;
    return request(this.endpoint, {
      method,
      path,
      headers,
      agent: false,
      secureContext,
    });
  }

  /** Follows a group as Server-Sent Events. `next()` waits for the next message. */
  async follow(group, claims) {
    const path = `/client/hubs/${this.hub}/groups/${encodeURIComponent(group)}/events${this.clientQuery(claims)}`;
    const { request, response } = this.start("GET", path);
    request.end();
    const { status, stream } = await response;
    assert.equal(status, 200, group.slice(0, 100));
    const lines = [];
    createInterface(stream)
      .on("line", (line) => lines.push(line))
      .on("error", () => {});
    await until("the start of the events", () => lines.includes(""));
    assert.ok(lines.includes("event: start"), lines.join("\n"));
    lines.splice(0, lines.indexOf("") + 1);
    const next = async () => {
      const line = await until("an event", () =>
        lines.find((line) => line.startsWith("data:")),
      );
      lines.splice(0, lines.indexOf(line) + 1);
      return JSON.parse(line.slice("data:".length));
    };
    return { next };
  }
}
