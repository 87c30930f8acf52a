/**
 * An older copy of the whole data directory is put back. Only the client knows that messages are missing.
 */
import assert from "node:assert/strict";
import { cp, rename, rm } from "node:fs/promises";
import { test } from "node:test";

import { Client, clientUrl } from "../support/client.js";
import { Gateway } from "../support/gateway.js";
import { JsonClient } from "../support/json_client.js";
import { ProxyProcess } from "../support/proxy.js";
import { serviceOf } from "../support/service.js";
import { sleep, until } from "../support/waiting.js";

async function publish(gateway, prefix, count) {
  const group = serviceOf(gateway).group("g");
  for (let n = 0; n < count; n++) await group.sendToAll(`${prefix} ${n}`, { contentType: "text/plain" });
}

test("a rolled-back data directory", { concurrency: true }, (t) =>
  Promise.all(["before", "after"].map((when) => t.test(`ends the session that resumes ${when} 25 new messages`, async (t) => {
    const gateway = await Gateway.start(t, { disk: true, toml: "metrics = true" });
    const proxy = await ProxyProcess.start(t).open(gateway);
    const client = await Client.connect(t, proxy, { token: { groups: ["g"] }, autoReconnect: false });
    const copy = `${gateway.dataFolder}.copy`;
    await cp(gateway.dataFolder, copy, { recursive: true, filter: (name) => !name.endsWith("control") });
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
    const ackTimer = setInterval(() => client.sdk._trySendSequenceAck(), 20);
    t.after(() => clearInterval(ackTimer));
    await publish(gateway, "new", 25);
    await proxy.refuse(0);

    await until("the end of the session", () => client.disconnections > 0 || client.texts("g").includes("new 24"));
    assert.deepEqual(client.texts("g").slice(20), []);
    await until("the warning", () => gateway.lines.some((line) => /WARN.*the log never assigned/.test(line)));
    const metrics = async () => (await fetch(`${gateway.endpoint}/metrics`)).text();
    await until("the count", async () => /^oncewire_sessions_rolled_back_total 1$/m.test(await metrics()));
  }))));

test("after a restart, a client that never acknowledges still gets every new message", async (t) => {
  const gateway = await Gateway.start(t, { disk: true });
  const client = await JsonClient.connect(t, await clientUrl(gateway.endpoint, { groups: ["g"] }));
  await client.connected();
  await gateway.kill();
  await gateway.launch();
  await client.recover();
  await publish(gateway, "new", 3);
  assert.deepEqual((await client.received("message", 3)).map(({ data }) => data), ["new 0", "new 1", "new 2"]);
});
