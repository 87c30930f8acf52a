/**
 * The official server SDK, as an application uses it.
 */
import assert from "node:assert/strict";

import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { SignJWT } from "jose";

import { ACCESS_KEY } from "./gateway.js";

/** A service client for `via.endpoint`. Options go to the SDK. */
export function serviceOf(
  via,
  { hub = "chat", key = ACCESS_KEY, ...options } = {},
) {
  const connectionString = `Endpoint=${via.endpoint};AccessKey=${key};Version=1.0;`;
  return new WebPubSubServiceClient(connectionString, hub, {
    allowInsecureConnection: true,
    ...options,
  });
}

/** Sends one REST request, and returns its `status`, `headers` and parsed `body`. `path` follows `/api/hubs/`. */
export async function fetchRest(
  via,
  method,
  path,
  { json, headers, key = ACCESS_KEY } = {},
) {
  const url = `${via.endpoint}/api/hubs/${path}${path.includes("?") ? "&" : "?"}api-version=2024-12-01`;
  const claims = new SignJWT({ aud: url })
    .setProtectedHeader({ alg: "HS256" })
    .setExpirationTime("1h");
  const authorization = `Bearer ${await claims.sign(Buffer.from(key))}`;
  const content =
    json === undefined ? {} : { "content-type": "application/json" };
  const response = await fetch(url, {
    method,
    headers: { authorization, ...content, ...headers },
    body: JSON.stringify(json),
  });
  const text = await response.text();
  return {
    status: response.status,
    headers: response.headers,
    body: text ? JSON.parse(text) : undefined,
  };
}

/** Calls a REST operation that the SDK lacks, and returns its JSON response. `path` follows `/api/hubs/`. */
export async function callRest(via, method, path) {
  const { status, body } = await fetchRest(via, method, path);
  assert.ok(
    status < 300,
    `${method} ${path}: ${status} ${JSON.stringify(body)}`,
  );
  return body;
}
