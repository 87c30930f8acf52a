/**
 * With default settings, a retry of Azure's SDKs is published once, and a message that is repeated on purpose is never
 * dropped. The hub `off` has no receipts, and is the control.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { describe, test } from "node:test";

import { Client, clientUrl, NO_RETRIES } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import {
  python,
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { until } from "../../../../tools/js/waiting.js";

const toml = '[hubs."off"]\nretry_guard_seconds = 0';
const CUTS = IS_FULL_SIZE ? 60 : 4;
/** A cut strikes at one of this many acks. */
const ACKS_PER_CUT = 5;

/**
 * A network that loses whole writes, as packets are lost. Each connection goes to the next gateway. `link.loses` is asked
 * at each write with an ack. If it says yes, that write is lost, and the connection drops after `link.meanwhile`.
 */
async function startLink(t, deployment) {
  const link = { cuts: 0, loses: () => false, meanwhile() {} };
  let turn = 0;
  const server = net.createServer({ noDelay: true }, (client) => {
    const { gateways } = deployment;
    const gateway = gateways[turn++ % gateways.length];
    const [host, port] = gateway.address.split(":");
    const upstream = net.connect({ host, port, noDelay: true });
    let isCut = false;
    client.on("error", () => {}).on("close", () => upstream.destroy());
    upstream.on("error", () => {}).on("close", () => isCut || client.end());
    client.on("data", (data) => upstream.write(data));
    upstream.on("data", async (data) => {
      if (isCut) return;
      isCut = data.includes('"type":"ack"') && link.loses();
      if (!isCut) return void client.write(data);
      link.cuts++;
      await link.meanwhile(gateway);
      client.end();
    });
    t.after(() => client.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  link.endpoint = `http://127.0.0.1:${server.address().port}`;
  return link;
}

/** Returns a function that waits for all that was published to `group` so far, and returns its texts. */
async function listen(t, deployment, hub, group) {
  const token = { hub, groups: [group] };
  const member = await Client.connect(t, await deployment.route(), { token });
  return async () => {
    await member.send(group, "end");
    await until("the end", () => member.texts(group).includes("end"));
    return member.texts(group).filter((text) => text !== "end");
  };
}

/** Each publishes the numbers below `count`, in `lanes` loops that await each call. */
const PUBLISHERS = {
  "Python, asyncio": (...options) => publishWithPython("async", ...options),
  "Python, synchronous": (...options) => publishWithPython("sync", ...options),
};
for (const [version, Sdk] of Object.entries(VERSIONS)) {
  PUBLISHERS[`JavaScript ${version}`] = async (t, run) => {
    const { link, hub, group, count, lanes } = run;
    const messageRetryOptions = { maxRetries: 200 };
    const options = { Sdk, token: { hub }, messageRetryOptions };
    const client = await Client.connect(t, link, options);
    const lane = async (_, first) => {
      for (let number = first; number < count; number += lanes) {
        await client.send(group, `${number}`);
      }
    };
    await Promise.all(Array.from({ length: lanes }, lane));
    assert.equal(client.connections.length, 1);
  };
}

async function publishWithPython(kind, t, { link, hub, group, count, lanes }) {
  const script = "tests/clients/azure/python/support/publisher.py";
  const url = await clientUrl(link.endpoint, { hub });
  const lines = [];
  const args = [repositoryFile(script), kind, url, group, lanes];
  const onLine = (_, line) => lines.push(line);
  const { child } = startCommand(python(), args, { onLine });
  t.after(() => child.kill("SIGKILL"));
  await until("Python's session", () => lines.includes("connected"));
  child.stdin.write(`0 ${count}\n`);
  await until("Python's last publish", () => lines.includes("done"));
  assert.equal(lines.filter((line) => line === "connected").length, 1);
}

/** Loses `CUTS` acks of a publisher, the first one among them. Returns how many messages came twice. */
async function countDuplicates(t, deployment, name, { hub, lanes, kills }) {
  const group = `${name} in ${lanes}`;
  const count = CUTS * ACKS_PER_CUT * lanes;
  const received = await listen(t, deployment, hub, group);
  const link = await startLink(t, deployment);
  let acks = 0;
  // The retry's ack is lost too, at times.
  link.loses = () =>
    link.cuts < CUTS && (acks++) ** 2 % ACKS_PER_CUT < 2 - (acks % 2);
  if (kills) link.meanwhile = (gateway) => deployment.crash(gateway);
  await PUBLISHERS[name](t, { link, hub, group, count, lanes });
  const texts = await received();
  assert.equal(new Set(texts).size, count, `${name} has lost messages`);
  const duplicates = texts.length - count;
  t.diagnostic(
    `${name}, ${lanes} at once, ${hub}: ${link.cuts} cuts, ${duplicates} duplicates`,
  );
  return duplicates;
}

describe("receipts", { concurrency: 4 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`a caller that awaits each publish causes no duplicate, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount, { toml });
      const check = async (name) => {
        const run = (hub) =>
          countDuplicates(t, deployment, name, { hub, lanes: 1 });
        const [byDefault, without] = await Promise.all(
          ["chat", "off"].map(run),
        );
        assert.equal(byDefault, 0, name);
        assert.notEqual(without, 0, name);
      };
      await Promise.all(Object.keys(PUBLISHERS).map(check));
    });

    test(`nor does a gateway that is killed before the ack, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount);
      const options = { hub: "chat", lanes: 1, kills: true };
      const name = "JavaScript 1.1.0";
      assert.equal(await countDuplicates(t, deployment, name, options), 0);
    });
  }

  test("concurrent callers lose nothing", async (t) => {
    const deployment = await Deployment.start(t, 1, { toml });
    const names = ["JavaScript 1.1.0", "Python, asyncio"];
    const runs = names.flatMap((name) =>
      ["chat", "off"].map((hub) =>
        countDuplicates(t, deployment, name, { hub, lanes: 10 }),
      ),
    );
    await Promise.all(runs);
  });

  test("equal messages around a cut all arrive", async (t) => {
    const deployment = await Deployment.start(t, 1);
    const received = await listen(t, deployment, "chat", "g");
    const link = await startLink(t, deployment);
    const client = await Client.connect(t, link, NO_RETRIES);
    /** A call before the resume fails without having been sent. */
    const sendWhenBack = (text) =>
      until(`the ack of "${text}"`, () =>
        client.send("g", text).catch(() => false),
      );
    const loseAckOf = async (call) => {
      link.loses = () => true;
      await assert.rejects(call());
      link.loses = () => false;
    };

    await client.send("g", "tick");
    await loseAckOf(() => client.join("other"));
    await sendWhenBack("tick");
    await loseAckOf(() => client.send("g", "on"));
    await sendWhenBack("off");
    await client.send("g", "on");
    assert.deepEqual(await received(), ["tick", "tick", "on", "off", "on"]);
  });

  test("a client that writes like an SDK, and greets at each connected, does not loop", async (t) => {
    const { gateways } = await Deployment.start(t, 1);
    const url = await clientUrl(gateways[0].endpoint);
    const client = await JsonClient.connect(t, url);
    let ackId = 0;
    const greet = () => {
      const head = { type: "sendToGroup", group: "g", ackId: ++ackId };
      client.send({ ...head, noEcho: false, dataType: "text", data: "hi" });
    };
    await client.connected();
    client.socket.on(
      "message",
      (data) => data.includes('"connected"') && greet(),
    );
    greet();
    // Each greeting precedes the ack that follows its `connected`.
    await until("the last ack", () => client.of("ack").length === ackId);
    assert.equal(ackId, 3);
  });

  test("a typing indicator during the probe does not end the receipts", async (t) => {
    const { gateways } = await Deployment.start(t, 1);
    const url = await clientUrl(gateways[0].endpoint);
    const client = await JsonClient.connect(t, url);
    const typing = { type: "setGroupState", group: "g", state: {} };
    client.socket.on("message", () => client.send(typing));
    for (const ackId of [1, 2]) {
      const head = { type: "sendToGroup", group: "g", ackId };
      client.send({ ...head, noEcho: false, dataType: "text", data: "hi" });
      await client.ack(ackId);
    }
    assert.equal(client.frames.at(-2).event, "connected");
  });

  test("another client gets no further frame", async (t) => {
    const { gateways } = await Deployment.start(t, 1);
    const url = await clientUrl(gateways[0].endpoint);
    const client = await JsonClient.connect(t, url);
    client.send({ type: "sendToGroup", group: "g", ackId: 1, data: 1 });
    await client.ack(1);
    assert.equal(client.frames.length, 2);
  });
});
