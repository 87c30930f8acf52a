/** A page whose TypeScript client reaches a gateway of another origin through a link. It works in both browsers. */
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import http from "node:http";

import { repositoryFile } from "../../tools/js/processes.js";
import { within } from "../../tools/js/waiting.js";

const ROLES = ["webpubsub.sendToGroup"];

export class LinkedPage {
  /** The group that the client is in. */
  group = randomUUID();
  #tab;

  /** Loads the page into `tab` with these response `headers`, and starts a client with `options`. */
  static async open(t, tab, { hub, link, headers }, options) {
    const page = new LinkedPage();
    page.#tab = tab;
    const script = await readFile(
      repositoryFile("clients/typescript/dist/browser.js"),
    );
    const server = http.createServer(({ url }, response) => {
      const isScript = url === "/client.js";
      const type = isScript ? "text/javascript" : "text/html";
      response.writeHead(200, { "content-type": type, ...headers });
      response.end(isScript ? script : "<!doctype html><title>page</title>");
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(async () => {
      server.close();
      await tab.close();
    });

    const url = await hub.clientUrl({
      roles: ROLES,
      groups: [page.group],
      endpoint: link.endpoint,
    });
    await tab.goto(`http://127.0.0.1:${server.address().port}/`);
    await within(
      "the client's start",
      tab.evaluate(startClient, { url, options }),
    );
    return page;
  }

  /** Publishes a text of this length to the group, without waiting for the ack. */
  publish(length) {
    return this.#tab.evaluate(
      ({ group, length }) =>
        void client.publish(group, { text: "x".repeat(length) }),
      { group: this.group, length },
    );
  }

  newestText() {
    return this.#tab.evaluate(() => globalThis.newestText);
  }

  /** What the client has done so far. See `startClient`. */
  state() {
    return this.#tab.evaluate(() => ({
      ...seen,
      isCaughtUp:
        client.status === "connected" &&
        client.outstanding === 0 &&
        seen.unansweredPings === 0,
    }));
  }
}

/** Runs in the page. */
async function startClient({ url, options }) {
  const { OncewireClient } = await import(`${location.origin}/client.js`);
  globalThis.client = new OncewireClient({ getUrl: () => url, ...options });
  globalThis.seen = {
    /** Of the messages' texts. */
    lengths: [],
    lostSessions: 0,
    /** The sockets and the HTTP requests that the client has begun. */
    sockets: 0,
    probes: [],
    /** The sockets and attempts that have ended. */
    ends: 0,
    /** The open sockets that the client has given up, and the pings without an answer on the last one. */
    drops: 0,
    unansweredAtDrop: 0,
    unansweredPings: 0,
  };
  globalThis.WebSocket = class extends WebSocket {
    constructor(...parameters) {
      super(...parameters);
      seen.sockets++;
    }
  };
  const { fetch } = globalThis;
  globalThis.fetch = (url, options) => {
    seen.probes.push(url);
    return fetch(url, options);
  };
  client.on("sessionLost", () => seen.lostSessions++);
  client.on("frame", ({ frame }) => {
    if (frame.type === "ping") seen.unansweredPings++;
    if (frame.type === "pong") seen.unansweredPings--;
  });
  client.on("disconnected", ({ reason }) => {
    if (/did not (answer a ping|acknowledge)/.test(reason)) {
      seen.drops++;
      seen.unansweredAtDrop = seen.unansweredPings;
    }
    seen.unansweredPings = 0;
    seen.ends++;
  });
  await client.start();
  void (async () => {
    for await (const { data } of client.messages()) {
      seen.lengths.push(data.text.length);
      globalThis.newestText = data.text;
    }
  })();
}
