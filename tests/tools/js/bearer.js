/** Helpers that check the gateway's response to a token that the test supplies. */
import WebSocket from "ws";

import { until } from "./waiting.js";

/** The status and the body of a REST request; by default a send to all. */
export async function call(
  gateway,
  token,
  { method = "POST", path = "/:send", hub = "chat", json } = {},
) {
  const headers = {
    authorization: `Bearer ${await token}`,
    ...(json && { "content-type": "application/json" }),
  };
  const response = await fetch(`${gateway.endpoint}/api/hubs/${hub}${path}`, {
    method,
    headers,
    body: JSON.stringify(json),
  });
  return {
    status: response.status,
    headers: response.headers,
    body: await response.text(),
  };
}

export const restStatus = async (...request) => (await call(...request)).status;

export const urlWith = (gateway, token, hub = "chat") =>
  `${gateway.endpoint.replace("http", "ws")}/client/hubs/${hub}?access_token=${token}`;

export const clientStatus = async (gateway, token, hub) =>
  upgradeStatus(urlWith(gateway, await token, hub));

/** The status of a WebSocket handshake. Options go to `ws`. It rejects if no status arrives. */
export function upgradeStatus(url, options) {
  const socket = new WebSocket(url, options);
  return new Promise((resolve, reject) => {
    socket.on("open", () => resolve(101)).on("error", reject);
    socket.on("unexpected-response", (_, response) =>
      resolve(response.statusCode),
    );
  }).finally(() => socket.close(1000));
}

/** Waits for a line of the gateway's log with all these words. */
export function logged(gateway, ...words) {
  return until(`a line with ${words.join(", ")}`, () =>
    gateway.lines.find((line) => words.every((word) => line.includes(word))),
  );
}

/** Waits until the gateway has the keys of these issuers. */
export async function keysFetched(gateway, ...issuers) {
  for (const { url } of issuers)
    await logged(gateway, "the keys of an issuer were fetched", url);
}
