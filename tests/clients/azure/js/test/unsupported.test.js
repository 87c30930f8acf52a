/**
 * Real clients of the protocols that Azure offers and the gateway does not. Each must fail, and the gateway must say why.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { SignJWT } from "jose";
import mqtt from "mqtt";
import { io } from "socket.io-client";
import WebSocket from "ws";

import { Application, accept } from "../../../../tools/js/application.js";
import { ACCESS_KEY, Gateway } from "../../../../tools/js/gateway.js";
import { fetchRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { within } from "../../../../tools/js/waiting.js";

async function urlFor(gateway, clientProtocol, hub = "chat") {
  return (
    await serviceOf(gateway, { hub }).getClientAccessToken({ clientProtocol })
  ).url;
}

/** Returns the status and body with which a WebSocket upgrade is refused. */
async function refusal(url, subprotocols) {
  const [, response] = await within(
    "the refusal",
    once(new WebSocket(url, subprotocols), "unexpected-response"),
  );
  return `${response.statusCode} ${await text(response)}`;
}

async function mqttError(url, options) {
  const client = mqtt.connect(url, { reconnectPeriod: 0, ...options });
  client.on("error", () => {});
  const [error] = await within(
    "the MQTT client's error",
    once(client.stream, "error"),
  );
  client.end(true);
  return error.message;
}

/** Stops the gateway. It must have logged one warning that names `protocol`, then one summary, and no token. */
async function assertOneWarning(gateway, protocol) {
  await gateway.stop();
  const warnings = gateway.lines.filter((line) =>
    /WARN.*(not supported|unsupported protocol)/.test(line),
  );
  assert.equal(warnings.length, 2, warnings.join("\n"));
  assert.ok(
    warnings.every((line) => line.includes(protocol)),
    warnings.join("\n"),
  );
  assert.match(warnings[1], /summary at shutdown/);
  assert.ok(!gateway.lines.some((line) => line.includes("eyJ")));
}

test("Socket.IO clients are refused on each transport and path", async (t) => {
  const gateway = await Gateway.start(t);
  const azure = new URL(await urlFor(gateway, "socketio"));
  const query = {
    access_token: new URL(await urlFor(gateway, "default")).searchParams.get(
      "access_token",
    ),
  };
  for (const path of [
    undefined,
    azure.pathname,
    `/prefix${azure.pathname}`,
    "/custom",
    "/client/hubs/chat",
  ]) {
    for (const transport of ["polling", "websocket"]) {
      const socket = io(gateway.endpoint, {
        ...(path && { path }),
        query,
        transports: [transport],
        reconnection: false,
        forceNew: true,
      });
      const error = await within(
        "connect_error",
        new Promise((resolve) => socket.on("connect_error", resolve)),
      );
      assert.match(
        String(error.description.message ?? error.description),
        /404/,
        `${transport} ${path}`,
      );
    }
    // The client drops the body of the response.
    const response = await fetch(
      `${gateway.endpoint}${path ?? "/socket.io"}/?EIO=4&transport=polling`,
    );
    assert.match(
      await response.text(),
      /^Socket.IO clients are not supported/,
      path,
    );
  }
  assert.match(
    await refusal(azure),
    /^404 Socket.IO clients are not supported/,
  );
  await assertOneWarning(gateway, "Socket.IO");
});

test("MQTT clients are refused on Azure's path, and by their subprotocol on any other", async (t) => {
  // The demo page takes the path `/`.
  const gateway = await Gateway.start(t, {
    toml: "metrics = true",
    args: ["--demo"],
  });
  const root = `ws://${gateway.address}`;
  const [azure, client] = [
    await urlFor(gateway, "mqtt"),
    await urlFor(gateway, "default"),
  ];
  for (const url of [azure, client, root, `${root}/mqtt`]) {
    for (const version of [
      { protocolVersion: 5 },
      { protocolVersion: 4 },
      { protocolVersion: 3, protocolId: "MQIsdp" },
    ]) {
      assert.match(await mqttError(url, version), /404/, url);
    }
    for (const offer of [["mqtt"], ["mqttv3.1"], ["other", "MQTT"]]) {
      assert.match(
        await refusal(url, offer),
        /^404 MQTT clients are not supported/,
        url,
      );
    }
  }
  assert.match(await refusal(azure), /^404 MQTT clients are not supported/);
  const metrics = await (await fetch(`${gateway.endpoint}/metrics`)).text();
  assert.match(
    metrics,
    /^oncewire_upgrades_refused_total\{reason="unsupported_protocol"\} [1-9]/m,
  );
  await assertOneWarning(gateway, "MQTT");
});

test("a connect handler can still choose mqtt as a custom subprotocol", async (t) => {
  const application = await Application.start("chat");
  const gateway = await Gateway.start(t, {
    toml: application.toml("chat"),
  }).finally(() => t.after(() => application.stop()));
  const url = await urlFor(gateway, "default");
  application.answer("chat", "connect", accept({}));
  assert.match(
    await refusal(url, ["mqtt"]),
    /^404 MQTT clients are not supported/,
  );
  application.answer("chat", "connect", accept({ subprotocol: "mqtt" }));
  const socket = new WebSocket(url, ["mqtt"]);
  await within("the handshake", once(socket, "open"));
  assert.equal(socket.protocol, "mqtt");
  socket.close(1000);
});

test("the upgrade request of awps-tunnel is refused", async (t) => {
  const gateway = await Gateway.start(t);
  for (const target of [
    "/server/tunnel?hub=chat",
    "/prefix/server/tunnel?hub=chat&target=1",
  ]) {
    const aud = `ws://${gateway.address}${target}`;
    const token = await new SignJWT({ aud })
      .setProtectedHeader({ alg: "HS256" })
      .setExpirationTime("1h")
      .sign(Buffer.from(ACCESS_KEY));
    assert.match(
      await refusal(`${aud}&access_token=${token}`),
      /^404 Tunnels .* not supported.*url_template/,
    );
  }
  await assertOneWarning(gateway, "tunnel");
});

test("names that resemble the paths of other protocols are served", async (t) => {
  const gateway = await Gateway.start(t);
  await serviceOf(gateway).group("socket.io").sendToAll("x");
  await serviceOf(gateway, { hub: "mqtt" }).sendToUser("socket.io", "x");
  const socket = new WebSocket(await urlFor(gateway, "default", "mqtt"), [
    "mqtt",
    "json.webpubsub.azure.v1",
  ]);
  await within("the handshake", once(socket, "open"));
  socket.close(1000);
});

test("the chat service's REST paths and its client's login fail", async (t) => {
  const gateway = await Gateway.start(t);
  const { status, body } = await fetchRest(
    gateway,
    "GET",
    "chat/chat/rooms/lobby",
  );
  assert.deepEqual(
    [status, body.message],
    [404, "Azure's chat service is not supported."],
  );
  const client = new VERSIONS["1.1.0"](await urlFor(gateway, "default"), {
    autoReconnect: false,
  });
  t.after(() => client.stop());
  await client.start();
  await assert.rejects(
    within("the login", client.invokeEvent("chat.login", "", "text")),
    { name: "InvocationError" },
  );
});
