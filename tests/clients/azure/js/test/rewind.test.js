/** Earlier messages for clients that know nothing of history: the official SDKs and a raw WebSocket. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import { Deployment, DEPLOYMENTS } from "../../../../tools/js/deployment.js";
import { RawClient } from "../../../../tools/js/raw_client.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";

const toml = `
[[hubs."chat".history]]
groups = "lobby"

[[hubs."chat".history]]
groups = "room.**"
`;

describe("rewind", { concurrency: 2 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`unmodified clients get earlier messages once, also across a cut and a kill, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount, { toml });
      const [first, last] = [
        deployment.gateways[0],
        deployment.gateways.at(-1),
      ];
      const send = async (...texts) => {
        for (const text of texts) {
          for (const group of ["lobby", "room.1"])
            await serviceOf(first)
              .group(group)
              .sendToAll(text, { contentType: "text/plain" });
        }
      };
      await send("1", "2", "3", "4", "5");

      const clients = [];
      for (const Sdk of Object.values(VERSIONS)) {
        const route = await deployment.route();
        const url = `${await clientUrl(route.endpoint, { groups: ["room.1", "lobby"] })}&oncewire_rewind=3`;
        const client = await Client.connect(t, route, { Sdk, url });
        clients.push(Object.assign(client, { route }));
      }
      const rawUrl = await clientUrl(last.endpoint, { groups: ["lobby"] });
      const raw = await RawClient.open(t, `${rawUrl}&oncewire_rewind=3`);
      await send("6");
      assert.deepEqual(await raw.received(4), ["3", "4", "5", "6"]);

      for (const { route } of clients) await route.proxy.strike("cut_rst");
      await send("7");
      await deployment.crash(last);
      await send("8");
      for (const client of clients) {
        assert.deepEqual(await client.received("room.1", 6), [
          "3",
          "4",
          "5",
          "6",
          "7",
          "8",
        ]);
        assert.deepEqual(await client.received("lobby", 6), [
          "3",
          "4",
          "5",
          "6",
          "7",
          "8",
        ]);
        assert.ok(client.connectionId);
        const revisions = client.messages
          .filter(({ group }) => group === "lobby")
          .map(({ revision }) => revision);
        assert.ok(
          revisions.every(
            (revision, index) => revision > (revisions[index - 1] ?? 0),
          ),
          String(revisions),
        );
      }
    });
  }
});
