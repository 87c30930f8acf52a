/** The application's server: it signs tokens, and calls the REST API. It shares no code with any client. */
import assert from "node:assert/strict";
import { createHmac, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { until } from "../../tools/js/waiting.js";

const HOUR_SECONDS = 3_600;

export class Hub {
  /** `endpoint` is that of a gateway. */
  constructor(endpoint) {
    this.endpoint = endpoint;
  }

  clientUrl({ endpoint = this.endpoint, user, roles, groups, ...life }) {
    const aud = `${endpoint}/client/hubs/chat`;
    const claims = { aud, sub: user, role: roles, "webpubsub.group": groups };
    return `${aud.replace(/^http/, "ws")}?access_token=${sign(claims, life)}`;
  }

  /**
   * Executes a request once, also if the gateway crashes, and returns the response's JSON. `body` is JSON or a text.
   * `allowedStatus` is an error status that does no harm.
   */
  async request(method, path, { query = {}, body, allowedStatus } = {}) {
    const url = new URL(`${this.endpoint}/api/hubs/chat/${path}`);
    url.search = new URLSearchParams({ "api-version": "2024-12-01", ...query });
    const isText = typeof body === "string";
    const options = {
      method,
      headers: {
        authorization: `Bearer ${sign({ aud: url.href })}`,
        "content-type": isText ? "text/plain" : "application/json",
        "repeatability-request-id": randomUUID(),
        "repeatability-first-sent": new Date().toUTCString(),
      },
      body: isText ? body : JSON.stringify(body),
    };
    const { status, text } = await until(`${method} ${path}`, () =>
      attempt(url, options),
    );
    const isAllowed = status < 300 || status === allowedStatus;
    assert.ok(isAllowed, `${method} ${path}: ${status} ${text}`);
    return text ? JSON.parse(text) : undefined;
  }

  async revokeTokens(user) {
    // This includes the tokens of the current millisecond, so that must be over before the client asks for a new one.
    const issuedBefore = new Date(Date.now() + 1).toISOString();
    await sleep(3);
    await this.request("POST", `users/${user}/:revokeTokens`, {
      query: { issuedBefore },
    });
  }
}

/** Returns nothing if the request is worth repeating. */
async function attempt(url, options) {
  try {
    const response = await fetch(url, options);
    const text = await response.text();
    return response.status < 500 && { status: response.status, text };
  } catch {
    return undefined;
  }
}

function sign(claims, { seconds = HOUR_SECONDS, ageSeconds = 0 } = {}) {
  const iat = Date.now() / 1_000 - ageSeconds;
  const header = { alg: "HS256", typ: "JWT" };
  const unsigned = [header, { ...claims, iat, exp: iat + seconds }]
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  const hmac = createHmac("sha256", ACCESS_KEY).update(unsigned);
  return `${unsigned}.${hmac.digest("base64url")}`;
}
