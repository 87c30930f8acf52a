/** Publishers that restart or are replaced, with the unmodified official SDKs: message ids and producer fencing. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { ALL_GROUPS, Client } from "../../../../tools/js/client.js";
import { Deployment, DEPLOYMENTS } from "../../../../tools/js/deployment.js";
import { UP } from "../../../../tools/js/proxy.js";
import { callRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";

/** Sends through the server SDK with these headers, and returns the response. */
async function send(gateway, text, customHeaders) {
  let response;
  const options = {
    contentType: "text/plain",
    requestOptions: { customHeaders },
    onResponse: (raw) => (response = raw),
  };
  await serviceOf(gateway).group("g").sendToAll(text, options);
  return response;
}

const isStale = (error) => error.errorDetail?.name === "Stale";
const isConflict = (code) => (error) =>
  error.statusCode === 409 &&
  JSON.parse(error.response.bodyAsText).code === code;

describe("producers", { concurrency: 2 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`a frozen producer that wakes and reconnects after :fence publishes nothing, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount);
      const [first, last] = [
        deployment.gateways[0],
        deployment.gateways.at(-1),
      ];
      const subscriber = await Client.connect(t, await deployment.route(), {
        token: { groups: ["g"] },
      });
      const fence = async (gateway) =>
        (await callRest(gateway, "POST", "chat/producers/billing/:fence"))
          .producer;
      const connect = async (producer, version) => {
        const route = await deployment.route();
        const token = {
          roles: [...ALL_GROUPS, `oncewire.producer.${producer}`],
        };
        return Object.assign(
          await Client.connect(t, route, { Sdk: VERSIONS[version], token }),
          { route },
        );
      };
      const old = await fence(first);
      const zombies = await Promise.all(
        Object.keys(VERSIONS).map((version) => connect(old, version)),
      );
      for (const zombie of zombies) await zombie.send("g", "before");
      await send(first, "before", { "x-oncewire-producer": old });

      for (const { route } of zombies) await route.proxy.stall(UP);
      const inFlight = zombies.map((zombie) =>
        assert.rejects(zombie.send("g", "in flight"), isStale),
      );
      const current = await fence(last);
      for (const { route } of zombies) await route.proxy.resume(UP);
      await Promise.all(inFlight);

      await deployment.crash(last);
      const wake = async (zombie) => {
        await serviceOf(first).closeConnection(zombie.connectionId);
        await zombie.connected(2);
        await assert.rejects(zombie.send("g", "in a new session"), isStale);
      };
      await Promise.all(zombies.map(wake));
      for (const gateway of deployment.gateways) {
        await assert.rejects(
          send(gateway, "over REST", { "x-oncewire-producer": old }),
          isConflict("Error.Producer.Fenced"),
        );
      }
      await (await connect(current, "1.1.0")).send("g", "successor");
      assert.deepEqual(await subscriber.received("g", 4), [
        "before",
        "before",
        "before",
        "successor",
      ]);
    });

    test(`the server SDK publishes a message id once, also after a kill, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount);
      const { gateways } = deployment;
      const subscriber = await Client.connect(t, await deployment.route(), {
        token: { groups: ["g"] },
      });
      const sendTask = (gateway, id, text = id) =>
        send(gateway, text, { "x-webpubsub-metadata-oncewire-message-id": id });
      const race = async (id) => {
        const responses = await Promise.all(
          [...gateways, ...gateways].map((gateway) => sendTask(gateway, id)),
        );
        return responses.filter(
          ({ headers }) => headers.get("x-oncewire-duplicate") !== "true",
        ).length;
      };
      assert.equal(await race("task-1"), 1);
      await deployment.crash(gateways[0]);
      assert.equal(await race("task-1"), 0);
      await assert.rejects(
        sendTask(gateways.at(-1), "task-1", "other"),
        isConflict("Error.Message.PayloadMismatch"),
      );
      assert.equal(await race("task-2"), 1);
      await send(gateways[0], "end", {});
      assert.deepEqual(await subscriber.received("g", 3), [
        "task-1",
        "task-2",
        "end",
      ]);
    });
  }
});
