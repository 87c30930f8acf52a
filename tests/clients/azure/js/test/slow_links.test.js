/**
 * The gateway's timeouts on a slow link. A proxy on the way takes a whole message at once, so the gateway does not
 * see it move. At full size the message has 1 MiB, the link 20 kB/s, and the gateway its default settings.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { describe, test } from "node:test";

import { Client, NO_RETRIES, clientUrl } from "../../../../tools/js/client.js";
import { IS_FULL_SIZE } from "../../../../tools/js/deployment.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import {
  JSON_SUBPROTOCOL,
  JsonClient,
} from "../../../../tools/js/json_client.js";
import { Link } from "../../../../tools/js/link.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const MESSAGE_BYTES = IS_FULL_SIZE ? 1_048_000 : 240_000;
const BYTES_PER_SECOND = IS_FULL_SIZE ? 20_000 : 40_000;
const SETTINGS = IS_FULL_SIZE
  ? ""
  : "websocket_ping_seconds = 1\nrequest_timeout_seconds = 4";
const TEXT = "x".repeat(MESSAGE_BYTES);

/** Starts a proxy that reads all that the gateway sends, however slow its client is. Returns its address. */
async function startBufferingProxy(t, gateway) {
  const server = net.createServer((client) => {
    const upstream = net.connect(gateway.port, "127.0.0.1");
    client.on("error", () => {}).on("close", () => upstream.destroy());
    upstream.on("error", () => {}).on("close", () => client.end());
    client.pipe(upstream);
    upstream.on("data", (data) => client.write(data));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `127.0.0.1:${server.address().port}`;
}

async function start(t, options) {
  const gateway = await Gateway.start(t, { toml: SETTINGS, ...options });
  const link = await Link.start(t, await startBufferingProxy(t, gateway));
  link.endpoint = gateway.endpoint.replace(gateway.address, link.address);
  link.set({ bytesPerSecond: BYTES_PER_SECOND });
  return { gateway, link };
}

/** Connects a member of `g` that sends nothing by itself but pongs, like a plain WebSocket in a browser. */
async function quietMember(t, via) {
  const url = await clientUrl(via.endpoint, { groups: ["g"] });
  const options = { rejectUnauthorized: false };
  const client = await JsonClient.connect(t, url, [JSON_SUBPROTOCOL], options);
  await client.connected();
  return client;
}

/** Asserts that the gateway still answers. Buffers go on delivering after it has dropped a socket. */
async function assertOpen(client) {
  client.send({ type: "ping" });
  const isOpen = () => client.socket.readyState === client.socket.OPEN;
  await until("a pong", () => client.of("pong").length > 0 || !isOpen());
  assert.ok(isOpen(), "the gateway has dropped the socket");
}

describe("on a slow link", { concurrency: true }, () => {
  // At full size, one message takes less than the three ping intervals that any client gets.
  const bytes = IS_FULL_SIZE ? 2 * MESSAGE_BYTES : MESSAGE_BYTES;
  for (const [what, size, secured] of [
    ["large messages", MESSAGE_BYTES, false],
    ["large messages over TLS", MESSAGE_BYTES, true],
    ["many small messages", 8_000, false],
  ]) {
    test(`a client whose pongs wait behind ${what} keeps its socket`, async (t) => {
      const { gateway, link } = await start(t, { secured });
      const member = await quietMember(t, link);
      const publisher = await quietMember(t, gateway);
      const data = TEXT.slice(0, size);
      const count = bytes / size;
      const message = { group: "g", dataType: "text", data, noEcho: true };
      for (let sent = 0; sent < count; sent++)
        publisher.send({ type: "sendToGroup", ...message });
      await until(
        "the messages",
        () =>
          member.of("message").length === count ||
          member.socket.readyState !== member.socket.OPEN,
      );
      await assertOpen(member);
      assert.ok(member.of("message").every((frame) => frame.data === data));
    });
  }

  test("Azure's client sends and receives a large message on one socket", async (t) => {
    const { link } = await start(t);
    const token = { groups: ["g"] };
    const client = await Client.connect(t, link, { token, ...NO_RETRIES });
    await client.send("g", TEXT);
    assert.ok((await client.received("g", 1))[0] === TEXT);
    await client.join("h");
    assert.equal(link.accepted, 1);
  });

  test("a REST request with a large body outlasts the request timeout", async (t) => {
    const { gateway, link } = await start(t);
    const member = await quietMember(t, gateway);
    const service = serviceOf(link, { retryOptions: { maxRetries: 0 } });
    await service.group("g").sendToAll(TEXT, { contentType: "text/plain" });
    const [message] = await member.received("message", 1);
    assert.ok(message.data === TEXT);
  });
});
