/**
 * An older copy of the whole data directory is put back. Only the client knows that messages are missing.
 */
import assert from "node:assert/strict";
import { cp, rename, rm } from "node:fs/promises";
import { test } from "node:test";

import WebSocket from "ws";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { start } from "../../../../tools/js/processes.js";
import { ProxyProcess } from "../../../../tools/js/proxy.js";
import { fetchRest, serviceOf } from "../../../../tools/js/service.js";
import { sleep, until } from "../../../../tools/js/waiting.js";

async function publish(gateway, prefix, count) {
  const group = serviceOf(gateway).group("g");
  for (let n = 0; n < count; n++)
    await group.sendToAll(`${prefix} ${n}`, { contentType: "text/plain" });
}

test("a rolled-back data directory", { concurrency: true }, (t) =>
  Promise.all(
    ["before", "after"].map((when) =>
      t.test(
        `ends the session that resumes ${when} 25 new messages`,
        async (t) => {
          const gateway = await Gateway.start(t, {
            disk: true,
            toml: "metrics = true",
          });
          const proxy = await ProxyProcess.start(t).open(gateway);
          const client = await Client.connect(t, proxy, {
            token: { groups: ["g"] },
            autoReconnect: false,
          });
          const copy = `${gateway.dataFolder}.copy`;
          // A snapshot has all files from one moment.
          gateway.process.child.kill("SIGSTOP");
          await cp(gateway.dataFolder, copy, {
            recursive: true,
            filter: (name) => !name.endsWith("control"),
          });
          gateway.process.child.kill("SIGCONT");
          await publish(gateway, "old", 20);
          await client.received("g", 20);
          // Wait for the client's ack. A pending ack would be sent first on the new socket and make detection trivial.
          await sleep(1_200);
          await proxy.refuse();
          await gateway.kill();
          await rm(gateway.dataFolder, { recursive: true });
          await rename(copy, gateway.dataFolder);
          await gateway.launch();
          if (when === "before") {
            await proxy.refuse(0);
            await client.persist(() => client.join("other", { ackId: 1_000 }));
          }
          // The SDK sends a due ack once a second, and the gateway waits 1.5 s for it. A busy machine needs a wider margin.
          const ackTimer = setInterval(
            () => client.sdk._trySendSequenceAck(),
            20,
          );
          t.after(() => clearInterval(ackTimer));
          await publish(gateway, "new", 25);
          await proxy.refuse(0);

          await until(
            "the end of the session",
            () =>
              client.disconnections > 0 || client.texts("g").includes("new 24"),
          );
          assert.deepEqual(client.texts("g").slice(20), []);
          await until("the warning", () =>
            gateway.lines.some((line) =>
              /WARN.*the log never assigned/.test(line),
            ),
          );
          const metrics = async () =>
            (await fetch(`${gateway.endpoint}/metrics`)).text();
          await until("the count", async () =>
            /^oncewire_sessions_rolled_back_total 1$/m.test(await metrics()),
          );
        },
      ),
    ),
  ),
);

test("after a restart, a client that never acknowledges still gets every new message", async (t) => {
  const gateway = await Gateway.start(t, { disk: true });
  const client = await JsonClient.connect(
    t,
    await clientUrl(gateway.endpoint, { groups: ["g"] }),
  );
  await client.connected();
  await gateway.kill();
  await gateway.launch();
  await client.recover();
  await publish(gateway, "new", 3);
  assert.deepEqual(
    (await client.received("message", 3)).map(({ data }) => data),
    ["new 0", "new 1", "new 2"],
  );
});

test("after a restart, new messages wait for as long as the Java SDK takes to acknowledge", async (t) => {
  const gateway = await Gateway.start(t, { disk: true });
  const client = await JsonClient.connect(
    t,
    await clientUrl(gateway.endpoint, { groups: ["g"] }),
  );
  const { connectionId, reconnectionToken } = await client.connected();
  await gateway.kill();
  await gateway.launch();
  await publish(gateway, "new", 3);
  const url = new URL(
    "/client/hubs/chat",
    gateway.endpoint.replace("http", "ws"),
  );
  url.search = new URLSearchParams({
    awps_connection_id: connectionId,
    awps_reconnection_token: reconnectionToken,
  });
  const headers = {
    "user-agent": "azsdk-java-azure-messaging-webpubsub-client/1.1.0",
  };
  const startedAt = performance.now();
  const socket = new WebSocket(url, "json.reliable.webpubsub.azure.v1", {
    headers,
  });
  t.after(() => socket.terminate());
  const arrivals = [];
  socket.on("message", () => arrivals.push(performance.now() - startedAt));
  await until("the withheld messages", () => arrivals.length === 3);
  // A lower bound, which a slow machine can't break.
  assert.ok(arrivals[1] > 5_000, `${arrivals}`);
});

test("a restore keeps the idempotency keys of the backup's messages, and reuses none", async (t) => {
  const gateway = await Gateway.start(t, { disk: true });
  const call = async (method, path, json) => {
    const { status, body } = await fetchRest(
      gateway,
      method,
      `chat/subscriptions/${path}`,
      { json },
    );
    assert.ok(status < 300, `${path}: ${status}`);
    return body;
  };
  const nextEpochAndKey = async () => {
    let delivery;
    await until(
      "a delivery",
      async () =>
        (delivery = (await call("POST", "q/:pull?max=1")).value[0]?.delivery),
    );
    await call("POST", "q/:settle", {
      delivery: delivery.id,
      outcome: "complete",
    });
    return [
      delivery.id.split(".")[0],
      delivery.id.split(".").slice(0, 3).join("."),
    ];
  };
  await call("PUT", "q", { groups: ["g"], ackWaitSeconds: 600 });
  await publish(gateway, "old", 1);
  const backup = `${gateway.dataFolder}.backup`;
  const command = start(
    "oncewire",
    ["log", "backup", "--data-dir", gateway.dataFolder, "--to", backup],
    { onLine() {} },
  );
  assert.equal((await command.ended).code, 0);
  const [epoch, key] = await nextEpochAndKey();
  await gateway.kill();
  await rm(gateway.dataFolder, { recursive: true });
  await rename(backup, gateway.dataFolder);
  await gateway.launch();
  await publish(gateway, "new", 1);
  assert.deepEqual(await nextEpochAndKey(), [epoch, key]);
  assert.notEqual((await nextEpochAndKey())[0], epoch);
});
