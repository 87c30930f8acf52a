/**
 * The proxy samples of deploy, with the real proxies.
 */
import assert from "node:assert/strict";
import http from "node:http";
import https from "node:https";
import { describe, test } from "node:test";

import { Application } from "../../tools/js/application.js";
import { clientUrl } from "../../tools/js/client.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { GatewayContainer, singleNats } from "../support/container.js";
import { rollingRestart } from "../support/crowd.js";
import { defer, needs, ownAddress } from "../support/programs.js";
import { PROXIES, SAMPLES, SampleProxy } from "../support/proxies.js";

/** Opens a WebSocket from `localAddress` that claims to come from somewhere else. Returns the status. */
async function upgrade(t, proxy, localAddress, moreHeaders = {}) {
  const url = (await clientUrl(proxy.endpoint)).replace("ws", "http");
  const { get } = url.startsWith("https") ? https : http;
  const headers = {
    connection: "upgrade",
    upgrade: "websocket",
    "sec-websocket-version": 13,
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
    "x-forwarded-for": "192.0.2.66",
    forwarded: "for=192.0.2.66",
    ...moreHeaders,
  };
  return new Promise((resolve) => {
    const answered = ({ statusCode }) => resolve(statusCode);
    const request = get(
      url,
      { headers, localAddress, agent: false },
      answered,
    ).on("error", ({ code }) => resolve(code));
    request
      .on("upgrade", answered)
      .on("socket", (socket) => socket.on("error", () => {}));
    defer(t, () => request.socket.destroy());
  });
}

const withForwarded = (element) => (text) =>
  text
    .replace('"x-forwarded-for"', '"forwarded"')
    .replace('Forwarded "";', `Forwarded '${element}';`);
const VARIANTS = [
  ...PROXIES.map((name) => [name, "as in its sample"]),
  ["nginx", "with Forwarded", withForwarded('for="$remote_addr"')],
  [
    "haproxy",
    "with PROXY protocol 1",
    (text) => text.replace("send-proxy-v2", "send-proxy"),
  ],
];

describe("behind a proxy", { concurrency: true }, () => {
  for (const [name, variant, change] of VARIANTS) {
    test(
      `${name} ${variant}: the gateway gets the real address, and the proxy logs no token`,
      needs(name),
      async (t) => {
        const proxy = await SampleProxy.create(t, name, change);
        const gateway = await GatewayContainer.configured(
          t,
          `${proxy.gatewayToml}connections_per_address_max = 1`,
        );
        await gateway.start().ready();
        await proxy.start([gateway]);
        const [ann, bob, application] = [
          ownAddress(),
          ownAddress(),
          ownAddress(),
        ];
        assert.equal(await upgrade(t, proxy, ann), 101);
        assert.equal(await upgrade(t, proxy, bob), 101);
        assert.notEqual(await upgrade(t, proxy, ann), 101);
        await gateway.daemon.says(
          new RegExp(`connections_per_address_max.* peer=${ann}:`),
        );

        await serviceOf(proxy, {
          agent: new https.Agent({ localAddress: application }),
        }).closeUserConnections("nobody");
        await gateway.daemon.says(
          new RegExp(`audit.* address="?${application}\\b`),
        );

        await gateway.daemon.stop("SIGKILL");
        assert.ok((await upgrade(t, proxy, bob)) >= 500);
        await until("the request in the proxy's log", async () =>
          (await proxy.log()).includes("/client/hubs/chat"),
        );
        assert.doesNotMatch(await proxy.log(), /access_token/);
      },
    );
  }

  for (const { name, path, change } of SAMPLES) {
    test(
      `${path} passes on no address that the client claims`,
      needs(name),
      async (t) => {
        const application = await Application.start("chat");
        defer(t, () => application.stop());
        const proxy = await SampleProxy.create(t, name, change, path);
        const gateway = await GatewayContainer.configured(
          t,
          proxy.gatewayToml +
            application.toml("chat").replace("127.0.0.1", "localhost"),
        );
        await gateway.start().ready();
        await proxy.start([gateway]);
        assert.equal(await upgrade(t, proxy, ownAddress()), 101);
        const [{ headers }] = await application.seen("chat", 1, "connect");
        assert.match(JSON.stringify(headers), /websocket/);
        assert.doesNotMatch(JSON.stringify(headers), /192\.0\.2\.66/);
        await gateway.daemon.stop("SIGKILL");
      },
    );
  }

  test(
    "nginx that copies Host into Forwarded: a client can't choose its address",
    needs("nginx"),
    async (t) => {
      const proxy = await SampleProxy.create(
        t,
        "nginx",
        withForwarded("for=$remote_addr;host=$http_host"),
      );
      const gateway = await GatewayContainer.configured(
        t,
        `${proxy.gatewayToml}connections_per_address_max = 1`,
      );
      await gateway.start().ready();
      await proxy.start([gateway]);
      const victim = ownAddress();
      for (const host of [`a;for=${victim}`, `a,for=${victim}`]) {
        assert.equal(
          await upgrade(t, proxy, ownAddress(), { host }),
          101,
          host,
        );
      }
      assert.equal(await upgrade(t, proxy, victim), 101);
      assert.equal(await upgrade(t, proxy, victim), 429);
    },
  );

  for (const name of PROXIES) {
    test(
      `${name}: a rolling restart of two gateways loses nothing`,
      needs(name),
      async (t) => {
        const proxy = await SampleProxy.create(t, name);
        const { nats, toml } = await singleNats(t);
        await nats.start().daemon.says(/Server is ready/);
        const settings = `${toml}${proxy.gatewayToml}drain_delay_seconds = 1\ndrain_seconds = 1`;
        const gateways = await Promise.all(
          ["a", "b"].map((hostname) =>
            GatewayContainer.configured(t, settings, { hostname }),
          ),
        );
        await Promise.all(gateways.map((gateway) => gateway.start().ready()));
        await proxy.start(gateways);
        await rollingRestart(t, proxy, gateways);
        await Promise.all(gateways.map(({ daemon }) => daemon.stop("SIGKILL")));
      },
    );
  }
});
