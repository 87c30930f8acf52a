/** The application's route that gives out client URLs, with all the ways in which it fails. */
import { once } from "node:events";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

const PAGE = "<!doctype html><title>Blocked</title>";
const HTML_STATUSES = [200, 401, 403, 404, 429, 502];

/** Each answers one request. `url` is the right answer, and `earlier` has those of earlier requests. */
const FAILURES = {
  hangs() {},
  "hangs in the body": ({ response }) => response.write("ws://"),
  resets: ({ response }) => response.socket.resetAndDestroy(),
  "speaks no HTTP": ({ response }) => response.socket.end("SSH-2.0\r\n"),
  "redirects to itself"({ response }) {
    response.writeHead(302, { location: "/" }).end();
  },
  "has an error status"({ response, dice }) {
    response.writeHead(dice.pick([401, 404, 429, 500, 503])).end("no");
  },
  "sends HTML"({ response, dice }) {
    const headers = { "content-type": "text/html; charset=utf-8" };
    response.writeHead(dice.pick(HTML_STATUSES), headers).end(PAGE);
  },
  "sends nothing"({ response, dice }) {
    response.writeHead(dice.pick([200, 204])).end();
  },
  "sends garbage"({ response, dice }) {
    const bytes = Buffer.from([0xff, 0, 0xfe]);
    response.end(dice.pick(["undefined", '{"url":1}', '"', "ws://", bytes]));
  },
  "breaks off"({ response, url }) {
    response.writeHead(200, { "content-length": url.length });
    response.write(url.slice(0, -20), () => response.destroy());
  },
  "cuts the signature": ({ response, url }) => response.end(url.slice(0, -20)),
  "has a cache": ({ response, earlier }) => response.end(earlier.at(-1)),
  "has an old cache"({ response, earlier, dice }) {
    response.end(dice.pick(earlier));
  },
  "sends an expired token"({ response, sign }) {
    response.end(sign({ ageSeconds: 7_200 }));
  },
  async "is slow"({ response, url, dice }) {
    await sleep(dice.pick([100, 700, 3_500]));
    response.end(url);
  },
};

export const ROUTE_FAILURES = Object.keys(FAILURES);

export class TokenRoute {
  /** One of `ROUTE_FAILURES`, and the number of calls that it has yet to spoil. */
  #failure = { name: undefined, calls: 0 };
  #earlier = [];
  #owner;
  /** Called once, before the next good answer. */
  beforeAnswer;

  /** `sign(options)` returns a client URL, and `note(text)` adds to the trace. */
  static async start(t, { sign, dice, note }) {
    const route = new TokenRoute();
    route.#owner = { sign, dice, note };
    const server = http.createServer((_, response) => route.#answer(response));
    await once(server.listen(0, "127.0.0.1"), "listening");
    route.url = `http://127.0.0.1:${server.address().port}/`;
    t.after(() => {
      server.close();
      server.closeAllConnections();
    });
    return route;
  }

  fail(name, calls) {
    this.#failure = { name, calls };
  }

  mend() {
    this.#failure.calls = 0;
    this.beforeAnswer = undefined;
  }

  #answer(response) {
    const { sign, dice, note } = this.#owner;
    const failure = this.#failure.calls-- > 0 ? this.#failure.name : "";
    note(`  the route ${failure || "works"}`);
    const url = sign();
    if (failure) {
      const earlier = this.#earlier;
      return FAILURES[failure]({ response, url, earlier, sign, dice });
    }
    this.#earlier.push(url);
    this.beforeAnswer?.();
    this.beforeAnswer = undefined;
    response.end(url);
  }
}
