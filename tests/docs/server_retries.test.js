/**
 * The servers in the guides for Azure's SDKs publish each message once while their gateway restarts, also behind a proxy.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { buffer } from "node:stream/consumers";
import { describe, test } from "node:test";

import { clientUrl } from "../tools/js/client.js";
import { ACCESS_KEY, Gateway } from "../tools/js/gateway.js";
import { JsonClient } from "../tools/js/json_client.js";
import { page } from "../tools/js/pages.js";
import { Reader } from "../tools/js/reader.js";
import { serviceOf } from "../tools/js/service.js";
import { until } from "../tools/js/waiting.js";

/** By default, the SDKs give up after four attempts. */
const FAILED_ATTEMPTS = 5;

const JAVASCRIPT = page("docs/clients/azure-javascript.md");
const PYTHON = page("docs/clients/azure-python.md");
const SERVERS = {
  JavaScript: {
    install: JAVASCRIPT.block("sh", "npm install"),
    file: "server.mjs",
    code: JAVASCRIPT.block("js", "new WebPubSubServiceClient"),
    command: JAVASCRIPT.block("sh", "node server.mjs"),
  },
  Python: {
    install: PYTHON.block("sh", "pip install"),
    file: "server.py",
    code: PYTHON.block("python", "WebPubSubServiceClient"),
    command: PYTHON.block("sh", "python server.py"),
  },
};

/** What a server sees of a proxy that can't reach the gateway. */
const FAILURES = {
  502: (response) => response.writeHead(502).end(),
  reset: (response) => response.socket.resetAndDestroy(),
};

/** Starts a proxy that kills the gateway once it has stored the first request, and so loses the response. */
async function crashingProxy(t, gateway, fail) {
  const proxy = { failures: 0 };
  const forward = async (request, response) => {
    const { method, headers } = request;
    const body = await buffer(request);
    const url = gateway.endpoint + request.url;
    const upstream = http.request(url, { method, headers, agent: false });
    const [answer] = await once(upstream.end(body), "response");
    const answerBody = await buffer(answer);
    if (proxy.failures === 0) {
      await gateway.kill();
      throw new Error("the response is lost");
    }
    response.writeHead(answer.statusCode, answer.headers).end(answerBody);
  };
  const server = http.createServer((request, response) => {
    forward(request, response).catch(() => {
      proxy.failures++;
      fail(response);
    });
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  proxy.endpoint = `http://127.0.0.1:${server.address().port}`;
  return proxy;
}

/** Starts a gateway with a member of the guides' group. `send` runs the guide's server with another text. */
async function setUp(t, { install, file, code, command }) {
  const reader = await Reader.start(t);
  await reader.run(install).done();
  const gateway = await Gateway.start(t, { disk: true });
  const url = await clientUrl(gateway.endpoint, { groups: ["lobby"] });
  const member = await JsonClient.connect(t, url);
  await member.connected();

  async function send(via, word) {
    await reader.paste(file, code.replace("hello from the server", word));
    const target = `Endpoint=${via.endpoint};AccessKey=${ACCESS_KEY};`;
    return reader.runPrinted(
      command.replace(/Endpoint=.*;AccessKey=[^;]*;/, target),
      { env: { PYTHONUNBUFFERED: "1" } },
    );
  }

  /** The member has acknowledged nothing, so its resume brings all that was published. */
  async function published() {
    const lobby = serviceOf(gateway).group("lobby");
    await lobby.sendToAll("end", { contentType: "text/plain" });
    const before = member.of("message").length;
    await member.recover();
    const messages = () => member.of("message").slice(before);
    await until("the end", () => messages().at(-1)?.data === "end");
    return messages()
      .slice(0, -1)
      .map(({ data }) => data);
  }

  return { gateway, send, published };
}

describe("a guide's server publishes once", { concurrency: 3 }, () => {
  for (const [language, sample] of Object.entries(SERVERS)) {
    test(`${language}, if the gateway is down at first`, async (t) => {
      const { gateway, send, published } = await setUp(t, sample);
      await gateway.stop();
      const server = await send(gateway, "early");
      await server.printed(/^ws:/);
      await gateway.launch();
      await server.done();
      assert.deepEqual(await published(), ["early"]);
    });

    for (const [failure, fail] of Object.entries(FAILURES)) {
      test(`${language}, if a crash loses the response, and each attempt gets a ${failure} until the restart`, async (t) => {
        const { gateway, send, published } = await setUp(t, sample);
        const proxy = await crashingProxy(t, gateway, fail);
        const stored = await send(proxy, "stored");
        const hasFailed = (server, count) => () =>
          proxy.failures >= count || server.child.exitCode !== null;
        await until("the retries", hasFailed(stored, FAILED_ATTEMPTS));
        await gateway.launch();
        await stored.done();

        await gateway.stop();
        const nextFailure = proxy.failures + 1;
        const unsent = await send(proxy, "unsent");
        await until("an attempt", hasFailed(unsent, nextFailure));
        await gateway.launch();
        await unsent.done();
        assert.deepEqual(await published(), ["stored", "unsent"]);
      });
    }
  }
});
