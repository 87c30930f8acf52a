/** Gateways behind a balancer without sticky sessions: each request goes to the next one. */
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";

export class RoundRobin {
  #gateways;
  #turn = 0;

  constructor(gateways) {
    this.#gateways = gateways;
  }

  /**
   * Returns the whole response, with its `status`, `headers` and `body`. It skips a gateway that refuses the connection,
   * and throws if all do, if the response breaks off, or if `signal` aborts.
   */
  async ask(request, body, signal) {
    for (let left = this.#gateways.length - 1; ; left--) {
      const { address } = this.#gateways[this.#turn++ % this.#gateways.length];
      try {
        return await exchange(address, request, body, signal);
      } catch (error) {
        if (error.code !== "ECONNREFUSED" || left === 0) throw error;
      }
    }
  }
}

async function exchange(address, { method, url, headers }, body, signal) {
  const options = { method, headers, signal };
  const request = http.request(`http://${address}${url}`, options);
  request.on("error", () => {}).end(body);
  const [response] = await once(request, "response");
  return {
    status: response.statusCode,
    headers: response.headers,
    body: await buffer(response),
  };
}
