/** A proxy for the REST API that loses requests and responses. */
import { once } from "node:events";
import http from "node:http";

export class HttpProxy {
  /** The method and path of each request that has reached the gateway. */
  requests = [];
  lost = 0;
  /** May answer in place of the gateway, by returning a status. */
  answers = () => undefined;
  /** Called once the gateway has responded. If it resolves to true, the connection is dropped. */
  loses = () => false;
  #server = http.createServer();

  static async start(t, gateway) {
    const proxy = new HttpProxy();
    proxy.#server.on("request", (request, response) =>
      proxy
        .#pass(gateway.port, request, response)
        .catch(() => response.destroy()),
    );
    await once(proxy.#server.listen(0, "127.0.0.1"), "listening");
    t.after(() => proxy.#server.close().closeAllConnections());
    proxy.connectionString = gateway.connectionString.replace(
      gateway.address,
      `127.0.0.1:${proxy.#server.address().port}`,
    );
    return proxy;
  }

  /** Of each operation, such as `:append`, the first response is lost, and then the third. */
  loseEveryOther(...operations) {
    const counts = new Map();
    this.loses = (line) => {
      const operation = operations.find((one) => line.includes(one));
      if (!operation) return false;
      counts.set(operation, (counts.get(operation) ?? 0) + 1);
      return counts.get(operation) % 2 === 1;
    };
  }

  async #pass(port, request, response) {
    const { method, url: path, headers } = request;
    const line = `${method} ${path}`;
    const status = this.answers(line);
    if (status)
      return response.writeHead(status, { location: "/" }).end("<html>");

    const options = {
      host: "127.0.0.1",
      port,
      method,
      path,
      headers,
      agent: false,
    };
    const passed = request.pipe(http.request(options));
    passed.on("error", () => response.destroy());
    const [reply] = await once(passed, "response");
    const body = Buffer.concat(await reply.toArray());
    this.requests.push(line);
    if (await this.loses(line)) {
      this.lost++;
      response.destroy();
    } else {
      response.writeHead(reply.statusCode, reply.headers).end(body);
    }
  }
}
