/** The client in Hermes, compiled by React Native's Babel preset, with that package's `URL`, `WebSocket` and `AbortController`. */
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  CONFIG,
  PROTOCOLS,
  urlOf,
} from "../../../clients/typescript/test/support/scene.js";
import { Gateway } from "../../tools/js/gateway.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { bundle, Device, HERMES } from "./react_native/hermes.js";

const skip = !HERMES && "there is no Hermes for this machine";

test("the client in React Native", { skip }, async (t) => {
  const script = await bundle();
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const url = await urlOf(gateway, { userId: "zoë" });
  const rest = async (method, path, json) =>
    (await fetchRest(gateway, method, `chat/${path}`, { json })).body;

  for (const protocol of PROTOCOLS) {
    await t.test(
      `resumes, rewinds, streams and works in ${protocol}`,
      async (t) => {
        const subscription = `subscriptions/${protocol}`;
        await rest("PUT", subscription, {
          groups: [protocol],
          ackWaitSeconds: 600,
        });
        const device = new Device(t, script);
        assert.deepEqual(await device.play("useAll", `${url}#top`, protocol), {
          errors: ["StoreError"],
          resumed: true,
          userId: "zoë",
          data: ["é😀", [0, 255]],
          answer: ["ü", "complete"],
          aborted: "AbortError",
          cancelled: "ClosedError",
        });
        const dead = await rest("GET", `${subscription}/messages?state=dead`);
        assert.equal(dead.value[0].reason, `a${"é".repeat(511)}`);
      },
    );
  }

  await t.test(
    "a socket that was closed during its handshake does not stay open",
    async (t) => {
      const device = new Device(t, script);
      const codes = [];
      device.on("closed", (_, code) => codes.push(code));
      device.on("connect", (_, address) => {
        if (address.includes("awps_connection_id")) device.evaluate("suspend");
      });
      await device.play("stopWhileResuming", url);
      await until("the end of both sockets", () => codes.length === 2);
      assert.deepEqual(codes, [1006, 4000]);
    },
  );
});
