/** An HTTP proxy in front of a gateway. It has the `endpoint` and the `cut` of a `Link`. */
import { once } from "node:events";
import http from "node:http";
import net from "node:net";

export class Front {
  /** While true, it answers everything with 502. */
  isGatewayDown = false;
  /** While true, it resets each request that is no upgrade. */
  isForUpgradesOnly = false;
  #sockets = new Set();

  /** It ends after test `t`. */
  static async start(t, gateway) {
    const front = new Front();
    const target = { host: "127.0.0.1", port: gateway.port };
    const server = http.createServer((request, response) =>
      front.#forward(request, response, target),
    );
    server.on("upgrade", (request, socket) =>
      front.#tunnel(request, socket, target),
    );
    server.on("connection", (socket) => front.#sockets.add(socket));
    await once(server.listen(0, "127.0.0.1"), "listening");
    front.endpoint = `http://127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      front.cut();
    });
    return front;
  }

  cut() {
    for (const socket of this.#sockets) socket.destroy();
    this.#sockets.clear();
  }

  #forward({ method, url: path, headers }, response, target) {
    if (this.isForUpgradesOnly) return response.destroy();
    if (this.isGatewayDown) return response.writeHead(502).end();
    const forwarded = http.request(
      { ...target, method, path, headers },
      (answer) =>
        answer.pipe(response.writeHead(answer.statusCode, answer.headers)),
    );
    forwarded.on("error", () => response.destroy()).end();
  }

  #tunnel({ url, headers }, socket, target) {
    socket.on("error", () => {});
    if (this.isGatewayDown)
      return socket.end("HTTP/1.1 502 Bad Gateway\r\n\r\n");
    const upstream = net.connect(target).on("error", () => socket.destroy());
    const lines = Object.entries(headers).map(
      ([name, value]) => `${name}: ${value}\r\n`,
    );
    upstream.write(`GET ${url} HTTP/1.1\r\n${lines.join("")}\r\n`);
    socket.pipe(upstream).pipe(socket);
    socket.on("close", () => upstream.destroy());
  }
}
