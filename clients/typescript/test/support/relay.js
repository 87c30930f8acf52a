/** A proxy that sees whole WebSocket messages, so that a test can lose exactly the ones that it means to. */
import { once } from "node:events";
import http from "node:http";

import WebSocket, { WebSocketServer } from "ws";

const passes = (message) => message;

export class Relay {
  /** These two get each message, as a frame if it is JSON, and return what to pass on, if anything. With their second argument, they can pass it on later. */
  up = passes;
  down = passes;
  /** While set, each handshake gets this HTTP status, or with `"reset"` no answer. */
  refusal;
  /** While set, it gets the request of each handshake, which is never answered. */
  hold;
  /** The number of handshakes that it has refused. */
  refused = 0;
  /** The path and query of each handshake. */
  urls = [];
  #links = new Set();

  /** Each connection goes to the next of `gateways`. */
  static async start(t, gateways) {
    const relay = new Relay();
    const server = http.createServer();
    let turn = 0;
    server.on("upgrade", (request, socket) =>
      relay.#connect(request, socket, gateways[turn++ % gateways.length]),
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    relay.endpoint = `http://127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      relay.cut();
    });
    return relay;
  }

  /** Passes all handshakes and messages again. */
  mend() {
    Object.assign(this, {
      up: passes,
      down: passes,
      refusal: undefined,
      hold: undefined,
    });
  }

  /** Drops the sockets. With `code`, the clients get a close frame first. */
  cut(code) {
    for (const { client, upstream } of this.#links) {
      if (code) client.close(code);
      else client.terminate();
      upstream.terminate();
    }
  }

  #connect(request, socket, gateway) {
    socket.on("error", () => {});
    this.urls.push(request.url);
    if (this.hold) return this.hold(request);
    if (this.refusal) {
      this.refused++;
      return refuse(socket, this.refusal);
    }
    const { host, "sec-websocket-protocol": protocol } = request.headers;
    const url = `ws://${gateway.address}${request.url}`;
    const upstream = new WebSocket(url, protocol, { headers: { host } });
    upstream.on("error", () => socket.destroy());
    upstream.on("unexpected-response", (_, response) => {
      response.resume();
      refuse(socket, response.statusCode);
    });
    upstream.on("open", () => {
      if (this.refusal || !socket.readable) {
        socket.destroy();
        return upstream.terminate();
      }
      const server = new WebSocketServer({ noServer: true });
      server.handleUpgrade(request, socket, Buffer.alloc(0), (client) => {
        const link = { client, upstream };
        this.#links.add(link);
        client
          .on("error", () => {})
          .on("close", () => this.#links.delete(link));
        forward(client, upstream, (...args) => this.up(...args));
        forward(upstream, client, (...args) => this.down(...args));
      });
    });
  }
}

function refuse(socket, status) {
  if (status === "reset") socket.destroy();
  else socket.end(`HTTP/1.1 ${status} Refused\r\nContent-Length: 0\r\n\r\n`);
}

function forward(from, to, filter) {
  const pass = (message) =>
    to.send(Buffer.isBuffer(message) ? message : JSON.stringify(message));
  from.on("message", (data, isBinary) => {
    const passed = filter(isBinary ? data : JSON.parse(data), pass);
    if (passed) pass(passed);
  });
  from.on("close", (code, reason) => {
    if (to.readyState !== WebSocket.OPEN) return;
    if (code === 1006) to.terminate();
    else to.close(code, reason);
  });
}
