/** An HTTP proxy that can block WebSockets, as those of companies do. It buffers whole responses. */
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { hash } from "node:crypto";

const ACCEPT_SUFFIX = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

export class Firewall {
  /**
   * What happens to an upgrade: `"pass"`, `"strip"` its headers, `"refuse"` it with 403, let it `"hang"`, or accept it
   * and stay `"silent"`. A function chooses for each request.
   */
  upgrades = "pass";
  /** While set, the proxy answers each POST with this status, and a text that quotes the URL. */
  postStatus;
  /** It answers this many further POSTs with 502, as if it had met a dead backend. */
  failingPosts = 0;
  /** Gets each request and its status. The response waits for the promise that this may return. */
  onAnswer;
  /** The `method`, `url`, `headers` and `isUpgrade` of each request. */
  requests = [];
  #sockets = new Set();
  #target;

  /** It ends after test `t`. */
  static async start(t, gateway, upgrades = "pass") {
    const firewall = new Firewall();
    firewall.upgrades = upgrades;
    firewall.#target = { host: "127.0.0.1", port: gateway.port };
    const server = http.createServer((request, response) => {
      firewall.#note(request, false);
      firewall.#forward(request, response).catch(() => {
        if (!response.destroyed) response.writeHead(502).end();
      });
    });
    server.on("upgrade", (request, socket) => {
      firewall.#note(request, true);
      firewall.#upgrade(
        request,
        socket.on("error", () => {}),
      );
    });
    server.on("connection", (socket) => firewall.#sockets.add(socket));
    await once(server.listen(0, "127.0.0.1"), "listening");
    firewall.endpoint = `http://127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      firewall.cut();
    });
    return firewall;
  }

  /** Returns the requests whose method and URL match `pattern`. */
  seen(pattern) {
    return this.requests.filter(({ method, url }) =>
      pattern.test(`${method} ${url}`),
    );
  }

  cut() {
    for (const socket of this.#sockets) socket.destroy();
    this.#sockets.clear();
  }

  #note({ method, url, headers }, isUpgrade) {
    this.requests.push({ method, url, headers, isUpgrade });
  }

  async #forward(request, response) {
    const { method, url: path, headers } = request;
    if (method === "POST" && this.failingPosts > 0) {
      this.failingPosts--;
      return response.writeHead(502).end();
    }
    if (method === "POST" && this.postStatus) {
      response.writeHead(this.postStatus, { "content-type": "text/plain" });
      return response.end(`no POST to ${path}`);
    }
    const options = { ...this.#target, method, path, headers, agent: false };
    const passed = request.pipe(http.request(options));
    passed.on("error", () => {});
    response.on("close", () => passed.destroy());
    const [answer] = await once(passed, "response");
    const body = Buffer.concat(await answer.toArray());
    await this.onAnswer?.(request, answer.statusCode);
    response.writeHead(answer.statusCode, answer.headers).end(body);
  }

  #upgrade(request, socket) {
    const { upgrades } = this;
    const action = typeof upgrades === "string" ? upgrades : upgrades(request);
    const headers = { ...request.headers };
    if (action === "hang") return;
    if (action === "silent") return socket.write(acceptanceOf(headers));
    if (action === "refuse") {
      return socket.end("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n");
    }
    if (action === "strip") {
      delete headers.upgrade;
      headers.connection = "close";
    }
    const upstream = net.connect(this.#target);
    upstream.on("error", () => socket.destroy());
    const lines = Object.entries(headers).map(
      ([name, value]) => `${name}: ${value}\r\n`,
    );
    upstream.write(`GET ${request.url} HTTP/1.1\r\n${lines.join("")}\r\n`);
    socket.pipe(upstream).pipe(socket);
    socket.on("close", () => upstream.destroy());
  }
}

function acceptanceOf(headers) {
  const key = headers["sec-websocket-key"];
  const lines = [
    "HTTP/1.1 101 Switching Protocols",
    "Connection: Upgrade",
    "Upgrade: websocket",
    `Sec-WebSocket-Accept: ${hash("sha1", key + ACCEPT_SUFFIX, "base64")}`,
    `Sec-WebSocket-Protocol: ${headers["sec-websocket-protocol"]}`,
  ];
  return `${lines.join("\r\n")}\r\n\r\n`;
}
