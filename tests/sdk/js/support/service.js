/**
 * The official server SDK, as an application uses it.
 */
import assert from "node:assert/strict";

import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { SignJWT } from "jose";

import { ACCESS_KEY } from "./gateway.js";

/** A service client for `via.endpoint`. Options go to the SDK. */
export function serviceOf(via, { hub = "chat", key = ACCESS_KEY, ...options } = {}) {
  const connectionString = `Endpoint=${via.endpoint};AccessKey=${key};Version=1.0;`;
  return new WebPubSubServiceClient(connectionString, hub, { allowInsecureConnection: true, ...options });
}

/** Calls a REST operation that the SDK lacks, and returns its JSON response. `path` follows `/api/hubs/`. */
export async function callRest(via, method, path) {
  const url = `${via.endpoint}/api/hubs/${path}?api-version=2024-12-01`;
  const claims = new SignJWT({ aud: url }).setProtectedHeader({ alg: "HS256" }).setExpirationTime("1h");
  const response = await fetch(url, { method, headers: { authorization: `Bearer ${await claims.sign(Buffer.from(ACCESS_KEY))}` } });
  const text = await response.text();
  assert.ok(response.ok, `${method} ${path}: ${response.status} ${text}`);
  return JSON.parse(text);
}
