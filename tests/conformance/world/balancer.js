/** A proxy that buffers whole responses, and leads each request to the next gateway. It has all the ways in which that fails. */
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";

import { actionOf, UNWANTED_UPGRADE } from "../wire/polling.js";
import { RoundRobin } from "../wire/round_robin.js";
import { showUrl } from "../wire/tap.js";

const PAGE = "<!doctype html><title>Sign in</title>\n";

/** Each answers one request. `ask()` returns a gateway's answer to it. */
const FAILURES = {
  "resets it": (response) => response.socket.resetAndDestroy(),
  "refuses it": (response) => response.writeHead(502).end(),
  "answers it with a page"(response) {
    response.writeHead(200, { "content-type": "text/html" }).end(PAGE);
  },
  async "repeats it"(response, ask) {
    await ask();
    await pass(response, ask);
  },
  async "loses its response"(response, ask) {
    await ask();
    response.writeHead(504).end();
  },
  async "breaks its response off"(response, ask) {
    const { status, headers, body } = await ask();
    response.writeHead(status, headers);
    response.write(body.subarray(0, -1), () => response.destroy());
  },
};

export const REQUEST_FAILURES = Object.keys(FAILURES);

async function pass(response, ask) {
  const { status, headers, body } = await ask();
  response.writeHead(status, headers).end(body);
}

export class Balancer {
  /** By `"open"`, `"poll"` or `"send"`, the one of `REQUEST_FAILURES` that spoils the next such request. */
  failures = new Map();
  #gateways;
  #trial;

  /** `trial` gets a note of each `open`, and of each request that fails. It ends after test `t`. */
  static async start(t, gateways, trial) {
    const balancer = new Balancer();
    balancer.#gateways = new RoundRobin(gateways);
    balancer.#trial = trial;
    const server = http.createServer({ keepAliveTimeout: 0 });
    server.on("request", (request, response) => {
      balancer.#answer(request, response).catch(() => response.destroy());
    });
    server.on("upgrade", (_, stream) => {
      trial.fail(UNWANTED_UPGRADE);
      stream.destroy();
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    balancer.address = `127.0.0.1:${server.address().port}`;
    t.after(() => {
      server.close();
      server.closeAllConnections();
    });
    return balancer;
  }

  async #answer(request, response) {
    const action = actionOf(request.url);
    const note = (text) => this.#trial.note(`  ${action}: ${text}`);
    const abort = new AbortController();
    response.on("close", () => abort.abort());
    const body = await buffer(request);
    if (action === "open") note(`→ ${showUrl(request.url)}`);
    const ask = async () => {
      const answer = await this.#gateways.ask(request, body, abort.signal);
      if (answer.status !== 200) note(`← ${answer.status}`);
      return answer;
    };

    const failure = this.failures.get(action);
    if (!failure) return pass(response, ask);
    this.failures.delete(action);
    note(`the balancer ${failure}`);
    return FAILURES[failure](response, ask);
  }
}
