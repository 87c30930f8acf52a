/**
 * A real OpenID provider in another process, and tokens in its name that it would never issue.
 */
import assert from "node:assert/strict";
import {
  generateKeyPairSync,
  createPrivateKey,
  createPublicKey,
  randomUUID,
} from "node:crypto";
import { once } from "node:events";
import https from "node:https";
import { text } from "node:stream/consumers";

import { CompactSign } from "jose";

import { certificate } from "./certificates.js";
import { repositoryFile, startCommand } from "./processes.js";
import { until } from "./waiting.js";

export const AUDIENCE = "https://webpubsub.azure.com";
export const DISCOVERY = "/.well-known/openid-configuration";

export const now = () => Math.floor(Date.now() / 1000);

/** A new private key as a JWK. */
export function newKey(alg = "ES256", modulusLength = 2048) {
  const type = { RS: "rsa", PS: "rsa", ES: "ec", Ed: "ed25519" }[
    alg.slice(0, 2)
  ];
  const namedCurve = { ES384: "P-384", ES512: "P-521" }[alg] ?? "P-256";
  const { privateKey } = generateKeyPairSync(type, {
    modulusLength,
    namedCurve,
    privateKeyEncoding: { format: "jwk" },
  });
  return { ...privateKey, alg, kid: randomUUID() };
}

/** The public part of a JWK, with its id and without its algorithm. */
export const publicPart = (key) => ({
  ...createPublicKey({ key, format: "jwk" }).export({ format: "jwk" }),
  kid: key.kid,
});

/** All issuers of a test file share one process, which ends with it. */
async function startServer() {
  const authority = certificate("authority", { isAuthority: true });
  const { file, keyFile } = certificate("issuer", {
    by: authority,
    usage: "serverAuth",
    host: "login.test",
  });
  // The gateways that start from now on inherit this.
  process.env.SSL_CERT_FILE = authority.file;
  const lines = [];
  const script = repositoryFile("tests/tools/js/issuer_process.js");
  const { child } = startCommand(process.execPath, [script, file, keyFile], {
    onLine: (_, line) => lines.push(line),
  });
  const origin = await until("the issuer's start", () => {
    assert.equal(child.exitCode, null, lines.join("\n"));
    return lines.find((line) => line.startsWith("https://"));
  });
  return { origin, authority };
}

let server;

export class Issuer {
  /** A new issuer with these keys. The first one signs. */
  static async start(keys = [newKey()]) {
    const { origin, authority } = await (server ??= startServer());
    const issuer = Object.assign(new Issuer(), {
      url: `${origin}/${randomUUID()}`,
      authority,
    });
    await issuer.setKeys(keys);
    return issuer;
  }

  /** The section of a gateway's configuration that trusts it. */
  toml(more = "") {
    return `\n[[oidc]]\nissuer = "${this.url}"\n${more}\n`;
  }

  async setKeys(keys) {
    await this.#set({ keys });
    this.keys = keys;
  }

  /** Makes paths answer with `{ status, headers, body }`, `{ hangs }` or `{ isEndless }`. The others work. */
  async setFaults(faults) {
    await this.#set({ faults });
  }

  /** How often its keys were asked for. */
  async fetches() {
    return (await this.#set({}))["/jwks"] ?? 0;
  }

  /** A token from its token endpoint, for the client "owner" or "reader". */
  async token(client = "owner", scope = "", claims = {}) {
    const headers = {
      "content-type": "application/x-www-form-urlencoded",
      "x-claims": JSON.stringify(claims),
    };
    const options = { method: "POST", auth: `${client}:secret`, headers };
    return (
      await this.#ask(
        "/token",
        options,
        `${new URLSearchParams({ grant_type: "client_credentials", scope })}`,
      )
    ).access_token;
  }

  /** A token from its token endpoint, without `roles` and with these claims. Null removes a claim. */
  tokenWith(claims) {
    return this.token("reader", "", { roles: null, ...claims });
  }

  /** The same as a `TokenCredential` of the Azure SDKs. */
  credential(client) {
    return {
      getToken: async ([scope]) => ({
        token: await this.token(client, scope),
        expiresOnTimestamp: Date.now() + 3_600_000,
      }),
    };
  }

  /** An owner's token with other `claims`, signed here. `secret` signs in place of `key`; the rest goes into the header. */
  sign(
    claims = {},
    {
      key = this.keys[0],
      secret = createPrivateKey({ key, format: "jwk" }),
      ...header
    } = {},
  ) {
    const all = {
      iss: this.url,
      aud: AUDIENCE,
      exp: now() + 3600,
      sub: "ann",
      roles: ["owner"],
      ...claims,
    };
    const token = new CompactSign(Buffer.from(JSON.stringify(all)));
    return token
      .setProtectedHeader({ alg: key.alg, kid: key.kid, ...header })
      .sign(secret);
  }

  #set(settings) {
    return this.#ask("", { method: "PUT" }, JSON.stringify(settings));
  }

  async #ask(path, options, body) {
    const [response] = await once(
      https
        .request(this.url + path, { ca: this.authority.cert, ...options })
        .end(body),
      "response",
    );
    const answer = await text(response);
    assert.equal(response.statusCode, 200, answer);
    return JSON.parse(answer);
  }
}
