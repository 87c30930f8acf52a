/**
 * No proxy sample cuts a quiet socket.
 */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Client } from "../../tools/js/client.js";
import { RawClient } from "../../tools/js/raw_client.js";
import { sleep } from "../../tools/js/waiting.js";
import { GatewayContainer } from "../support/container.js";
import { watchReconnects } from "../support/crowd.js";
import { PROXIES, SampleProxy } from "../support/proxies.js";

describe("ten idle minutes without a reconnect", { concurrency: true }, () => {
  for (const name of PROXIES) {
    test(name, async (t) => {
      const proxy = await SampleProxy.create(t, name);
      const gateway = await GatewayContainer.configured(t, proxy.gatewayToml);
      await gateway.start().ready();
      await proxy.start([gateway]);
      const reconnects = watchReconnects(proxy);
      const official = await Client.connect(t, proxy);
      // This one sends no pings of its own, and can't reconnect.
      const raw = await RawClient.connect(t, proxy, "g", { groups: ["g"] });
      await sleep(10 * 60_000);
      await official.send("g", "still there");
      assert.deepEqual(await raw.received(1), ["still there"]);
      assert.deepEqual([reconnects.length, official.disconnections], [0, 0]);
    });
  }
});
