/** Each fault, with the official SDKs and with every subprotocol. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { WebPubSubClient } from "@azure/web-pubsub-client";
import { GatewayError, startGateway } from "oncewire";

import { open, stopAndCheck, until } from "./support.mjs";

/** The close code of a socket that ended without a close frame. */
const ABNORMAL = 1006;
const JSON_PROTOCOL = "json.webpubsub.azure.v1";

async function setUp(t, settings) {
  const gateway = await startGateway(settings);
  const clients = [];
  t.after(() => {
    for (const client of clients) client.stop();
    return stopAndCheck(t, gateway);
  });
  const service = new WebPubSubServiceClient(gateway.connectionString, "chat", {
    allowInsecureConnection: true,
  });
  /** Starts an official client in the group `g`. */
  async function connect(user, options) {
    const client = new WebPubSubClient(
      gateway.clientUrl({ user, groups: ["g"] }),
      options,
    );
    Object.assign(client, { received: [], sessions: [] });
    client.on("connected", ({ connectionId }) =>
      client.sessions.push(connectionId),
    );
    for (const event of ["group-message", "server-message"])
      client.on(event, ({ message }) => client.received.push(message.data));
    clients.push(client);
    await client.start();
    return client;
  }
  return {
    gateway,
    service,
    connect,
    send: (text) =>
      service.group("g").sendToAll(text, { contentType: "text/plain" }),
  };
}

/** A request with the ack id 1 that publishes `x` to the group `g`. */
function publish(subprotocol) {
  if (subprotocol.startsWith("json"))
    return JSON.stringify({
      type: "sendToGroup",
      group: "g",
      dataType: "text",
      data: "x",
      ackId: 1,
    });
  return Buffer.from("0a0a" + "0a0167" + "1001" + "1a030a0178", "hex");
}

describe("faults", { concurrency: 4 }, () => {
  test("a fault fails if no socket matches", async (t) => {
    const { gateway } = await setUp(t);
    await open(gateway.clientUrl({ user: "raw" }));
    await assert.rejects(
      gateway.dropSocket({ connectionId: undefined }),
      TypeError,
    );
    await assert.rejects(
      gateway.dropSocket({ name: "raw" }),
      /unknown field `name`/,
    );
    await assert.rejects(
      gateway.loseNextAck({ user: "raw" }),
      /no matching client with a subprotocol/,
    );
  });

  test("an official client resumes after each of several drops in a row", async (t) => {
    const { gateway, connect, send } = await setUp(t);
    const client = await connect("ann");
    for (const text of ["1", "2", "3"]) {
      await gateway.dropSocket();
      await send(text);
    }
    await until(
      () =>
        client.received.includes("3") &&
        gateway.log.match(/fault="cut"/g)?.length === 3,
    );
    assert.deepEqual(
      [client.received, client.sessions.length],
      [["1", "2", "3"], 1],
    );
  });

  test("an official client's request is executed although its ack is lost", async (t) => {
    const { gateway, connect } = await setUp(t);
    const [ann, bob] = [
      await connect("ann", { messageRetryOptions: { maxRetries: 0 } }),
      await connect("bob"),
    ];
    await gateway.loseNextAck({ user: "ann" });
    await assert.rejects(
      ann.joinGroup("other"),
      /disconnected before receive ack/,
    );
    await bob.sendToGroup("other", "you have joined", "text");
    await until(() => ann.received.includes("you have joined"));
    await ann.sendToGroup("g", "only one ack is lost", "text");
  });

  test("a session, its messages and the port survive a crash", async (t) => {
    const { gateway, connect, send } = await setUp(t);
    const client = await connect("ann");
    await gateway.restart();
    await send("1");
    await gateway.crash();
    await gateway.crash();
    await assert.rejects(fetch(`${gateway.endpoint}/api/health`));
    await assert.rejects(
      gateway.dropSocket(),
      (error) =>
        error instanceof GatewayError && /restart it first/.test(error.message),
    );
    await gateway.restart();
    await send("2");
    await until(() => client.received.includes("2"));
    assert.deepEqual(
      [client.received, client.sessions.length],
      [["1", "2"], 1],
    );
  });

  test("a filter spares other sockets, and no filter reaches every hub", async (t) => {
    const { gateway, send } = await setUp(t);
    const member = (user) =>
      open(gateway.clientUrl({ user, groups: ["g"] }), JSON_PROTOCOL);
    const [ann, annToo, bob, eve] = await Promise.all(
      ["ann", "ann", "bob", "eve"].map(member),
    );
    await gateway.dropSocket({ user: "ann" });
    await until(() => bob.frames.length > 0);
    await gateway.dropSocket({
      connectionId: JSON.parse(bob.frames[0]).connectionId,
    });
    await Promise.all([ann.closed, annToo.closed, bob.closed]);
    await send("still here");
    await until(() => eve.frames.length === 2);
    const elsewhere = await open(gateway.clientUrl({ hub: "other" }));
    await gateway.dropSocket();
    await Promise.all([eve.closed, elsewhere.closed]);
  });

  for (const name of [
    "json",
    "json.reliable",
    "protobuf",
    "protobuf.reliable",
    undefined,
  ]) {
    const subprotocol = name && `${name}.webpubsub.azure.v1`;
    test(`each fault with ${subprotocol ?? "no subprotocol"}`, async (t) => {
      const { gateway } = await setUp(t);
      const url = gateway.clientUrl({ user: "ann" });
      /** The socket ends without a close frame, and has got only the `connected` message. */
      const assertDropped = async (socket) =>
        assert.deepEqual(
          [await socket.closed, socket.frames.length],
          [ABNORMAL, name ? 1 : 0],
        );
      for (const fault of ["dropSocket", "restart"]) {
        const socket = await open(url, subprotocol);
        await gateway[fault]();
        await assertDropped(socket);
      }
      if (!subprotocol) return;
      const [member, socket] = [
        await open(gateway.clientUrl({ groups: ["g"] })),
        await open(url, subprotocol),
      ];
      await gateway.loseNextAck();
      socket.send(publish(subprotocol));
      await assertDropped(socket);
      await until(() => member.frames.length > 0);
      assert.deepEqual(member.frames.map(String), ["x"]);
    });
  }
});
