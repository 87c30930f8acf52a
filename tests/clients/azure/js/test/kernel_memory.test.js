/** The memory that clients can hold in the kernel of the gateway's machine. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import { describe, test } from "node:test";

import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import {
  JSON_SUBPROTOCOL,
  JsonClient,
  RELIABLE_SUBPROTOCOL,
} from "../../../../tools/js/json_client.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { sleep, until } from "../../../../tools/js/waiting.js";

const TEXT = "x".repeat(100_000);

/** Returns the bytes in the queues of the gateway's side of a client's connection, if the kernel still has that. */
function queuesOf(client, gateway) {
  const hex = (text) => Number.parseInt(text, 16);
  for (const line of readFileSync("/proc/net/tcp", "utf8").split("\n")) {
    const [, , port, , peer, , unsent, unread] = line.trim().split(/[ :]+/);
    if (hex(port) === gateway.port && hex(peer) === client.port) {
      return { unsent: hex(unsent), unread: hex(unread) };
    }
  }
}

async function connect(t, gateway, offer) {
  const url = await clientUrl(gateway.endpoint, { groups: ["g"] });
  const client = await JsonClient.connect(t, url, offer);
  await client.connected();
  client.port = client.socket._socket.localPort;
  client.socket.on("error", () => {});
  return client;
}

async function publish(gateway, count) {
  const group = serviceOf(gateway).group("g");
  for (let number = 0; number < count; number++) await group.sendToAll(TEXT);
}

const skip = process.platform !== "linux";
describe("kernel memory", { skip, concurrency: 5 }, () => {
  const toml = "outbox_bytes_max = 4_000_000";

  test("a stalled reader whose session has ended leaves nothing", async (t) => {
    const gateway = await Gateway.start(t, { toml });
    const client = await connect(t, gateway);
    client.socket.pause();
    await publish(gateway, 30);
    await until("unsent bytes", () => queuesOf(client, gateway).unsent);
    await publish(gateway, 20);
    await until("the reset", () => !queuesOf(client, gateway));
  });

  for (const offer of [RELIABLE_SUBPROTOCOL, JSON_SUBPROTOCOL]) {
    test(`a stalled reader gets no reset in a drain, on ${offer}`, async (t) => {
      const gateway = await Gateway.start(t, { toml, disk: true });
      const client = await connect(t, gateway, [offer]);
      client.socket.pause();
      await publish(gateway, 30);
      await gateway.stop();
      assert.ok(queuesOf(client, gateway).unsent > 0);
    });
  }

  test("an orderly close reaches a reader that pauses beyond the handshake", async (t) => {
    const gateway = await Gateway.start(t);
    const client = await connect(t, gateway);
    client.socket.pause();
    await publish(gateway, 2);
    await serviceOf(gateway).closeAllConnections();
    await sleep(7_000);
    client.socket.resume();
    assert.equal(await client.closed(), 1000);
    assert.equal(client.of("message").length, 2);
  });

  test("an upload behind a slow handler is bounded", async (t) => {
    let isSlow = false;
    const handler = http.createServer((request, response) => {
      request.resume().on("end", () => {
        if (!isSlow) response.writeHead(204).end();
      });
    });
    await once(handler.listen(0, "127.0.0.1"), "listening");
    t.after(() => handler.close().closeAllConnections());
    const toml = `[[event_handlers]]
      url_template = "http://127.0.0.1:${handler.address().port}/"
      user_event_pattern = "*"
      abuse_protection = false`;
    const gateway = await Gateway.start(t, { toml });
    const client = await connect(t, gateway);
    let ackId = 0;
    const upload = (count) => {
      const event = { type: "event", event: "e", dataType: "text", data: TEXT };
      while (count-- > 0) client.send({ ...event, ackId: ++ackId });
    };
    // A fast phase lets the kernel grow its buffer.
    upload(200);
    await client.ack(ackId);
    isSlow = true;
    upload(100);
    await until("unread bytes", () => queuesOf(client, gateway).unread);
    await sleep(1_000);
    const { unread } = queuesOf(client, gateway);
    t.diagnostic(`${unread} unread bytes`);
    assert.ok(unread <= 416 * 1024, `${unread}`);
    handler.closeAllConnections();
    isSlow = false;
  });
});
