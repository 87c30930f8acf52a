/**
 * Rate limits as the official client meets them. core/src/hub/tests/rate_limit.rs tests the exact limits with a clock of its own.
 */
import assert from "node:assert/strict";
import { rename, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { Client, NO_RETRIES } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { ProxyProcess } from "../../../../tools/js/proxy.js";
import { sleep, until } from "../../../../tools/js/waiting.js";

async function counter(gateway, name) {
  const metrics = await (await fetch(`${gateway.endpoint}/metrics`)).text();
  return Number(
    new RegExp(`^oncewire_${name}_total (\\d+)`, "m").exec(metrics)[1],
  );
}

test("a client that exceeds its rate keeps its session, and all messages arrive once and in order", async (t) => {
  const gateway = await Gateway.start(t, {
    toml: "metrics = true\nmessages_per_second = 20",
  });
  const client = await Client.connect(t, gateway, { token: { groups: ["g"] } });
  const sent = [];
  await until("a request that had to wait", async () => {
    const texts = Array.from({ length: 80 }, (_, n) => `${sent.length + n}`);
    sent.push(...texts);
    await Promise.all(texts.map((text) => client.send("g", text)));
    return (await counter(gateway, "requests_throttled")) > 0;
  });
  assert.deepEqual(await client.received("g", sent.length), sent);
  assert.equal(client.connections.length, 1);
});

test("resends after an outage end no session, even if they exceed the request queue", async (t) => {
  // The burst covers 1,250 requests, 512 may wait, and the outage saves up 750.
  const toml = "messages_per_second = 250";
  const proxy = await ProxyProcess.start(t).open(
    await Gateway.start(t, { toml }),
  );
  const client = await Client.connect(t, proxy, {
    token: { groups: ["g"] },
    ...NO_RETRIES,
  });
  await proxy.refuse();
  await proxy.strike("cut_rst");
  await sleep(3_000);
  await proxy.refuse(0);
  await client.sendUntilDone("g", "back", 10_000);
  const texts = Array.from({ length: 2_000 }, (_, n) => `${n}`);
  await Promise.all(texts.map((text) => client.send("g", text)));
  assert.deepEqual(await client.received("g", 2_001), ["back", ...texts]);
  assert.equal(client.connections.length, 1);
});

test("a user at sessions_per_user_max can reload a page again and again", async (t) => {
  const gateway = await Gateway.start(t, { toml: "sessions_per_user_max = 3" });
  const token = { userId: "ann", groups: ["g"] };
  const kept = await Client.connect(t, gateway, { token });
  for (let reloads = 0; reloads < 8; reloads++)
    (await Client.connect(t, gateway, { token })).stop();
  await kept.send("g", "still here");
  assert.equal(kept.connections.length, 1);
});

test("a reloaded user rate applies to open and new sessions, until it is removed", async (t) => {
  const toml = "metrics = true\n";
  const gateway = await Gateway.start(t, { toml });
  const reloads = () =>
    gateway.lines.filter((line) => line.includes("configuration reloaded"))
      .length;
  const reload = async (rates) => {
    const [file, before] = [
      path.join(gateway.folder, "oncewire.toml"),
      reloads(),
    ];
    await writeFile(`${file}.new`, toml + rates);
    await rename(`${file}.new`, file);
    gateway.process.child.kill("SIGHUP");
    await until("the reload", () => reloads() > before);
  };
  const ann = await Client.connect(t, gateway, {
    token: { userId: "ann" },
    ...NO_RETRIES,
  });
  const bob = await Client.connect(t, gateway, {
    token: { userId: "bob", groups: ["g"] },
  });
  await reload("[hubs.chat]\nbytes_per_second = 1");

  // This takes more than a day of the rate, so the outcome does not depend on the speed of the machine.
  const large = "x".repeat(100_000);
  await ann.send("g", large, { ackId: 1_000 });
  assert.ok((await ann.send("g", large, { ackId: 1_000 })).isDuplicated);
  for (let session = 2; session <= 6; session++) {
    await assert.rejects(
      ann.send("g", "refused"),
      (error) => error.errorDetail?.name === "TooManyRequests",
    );
    await ann.connected(session);
  }
  await bob.send("g", "bob");
  await reload("");
  await ann.send("g", "ann");
  assert.deepEqual(await bob.received("g", 3), [large, "bob", "ann"]);
  await until(
    "the count of ended sessions",
    async () => (await counter(gateway, "sessions_rate_limited")) === 5,
  );
});
