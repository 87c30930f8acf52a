/**
 * OpenID providers (npm's `oidc-provider`) behind one https port, each under its own path. See issuer.js.
 *
 * `PUT /NAME` sets a provider's `keys`, of which the first signs, or the `faults` of its paths. It answers how often each
 * path was asked for. A client's id is its role, and its secret is "secret". The header `x-claims` of a token request holds
 * claims that replace those of the token; null removes one.
 */
import { readFileSync } from "node:fs";
import https from "node:https";
import { json } from "node:stream/consumers";

import Provider from "oidc-provider";

const [cert, key] = process.argv.slice(2).map((file) => readFileSync(file));
const issuers = {};

function provider(name, keys) {
  const [{ alg, kid }] = keys;
  const resourceIndicators = {
    defaultResource: () => "https://webpubsub.azure.com",
    getResourceServerInfo: (_, audience) => ({
      audience,
      scope: `${audience}/.default`,
      accessTokenFormat: "jwt",
      jwt: { sign: { alg, kid } },
    }),
  };
  return new Provider(`${origin()}/${name}`, {
    jwks: { keys },
    clients: ["owner", "reader"].map((client_id) => ({
      client_id,
      client_secret: "secret",
      redirect_uris: [],
    })),
    clientDefaults: {
      grant_types: ["client_credentials"],
      response_types: [],
      id_token_signed_response_alg: alg,
    },
    features: {
      clientCredentials: { enabled: true },
      devInteractions: { enabled: false },
      encryption: { enabled: true },
      resourceIndicators,
    },
    extraTokenClaims: (_, { clientId }) => ({ roles: [clientId] }),
    formats: { customizers: { jwt: replaceClaims } },
    enabledJWA: { idTokenSigningAlgValues: [alg] },
    ttl: { ClientCredentials: 3600 },
  }).callback();
}

function replaceClaims(context, _, { payload }) {
  for (const [name, value] of Object.entries(
    JSON.parse(context.get("x-claims") || "{}"),
  ))
    payload[name] = value ?? undefined;
  // The provider insists on an audience, so give it one that is not serialised.
  if (!payload.aud)
    Object.defineProperty(payload, "aud", {
      value: "hidden",
      enumerable: false,
    });
}

function misbehave(
  { hangs, isEndless, status = 200, headers, body },
  response,
) {
  response.writeHead(status, headers);
  if (hangs) return response.write("{");
  if (!isEndless) return response.end(body);
  const more = (error) =>
    error || response.destroyed || response.write(" ".repeat(65_536), more);
  more();
}

const server = https.createServer({ cert, key }, async (request, response) => {
  const [, name, path] = /^\/([^/]*)(.*)/.exec(request.url);
  const issuer = (issuers[name] ??= { asked: {}, faults: {} });
  if (request.method === "PUT") {
    const { keys, faults } = await json(request);
    if (keys) issuer.serve = provider(name, keys);
    if (faults) issuer.faults = faults;
    return response.end(JSON.stringify(issuer.asked));
  }
  issuer.asked[path] = (issuer.asked[path] ?? 0) + 1;
  if (issuer.faults[path]) return misbehave(issuer.faults[path], response);
  issuer.serve(
    Object.assign(request, { originalUrl: request.url, url: path }),
    response,
  );
});
const origin = () => `https://127.0.0.1:${server.address().port}`;
// Closing an idle connection could race with the next request on a busy machine.
server.keepAliveTimeout = 0;
server.listen(0, "127.0.0.1", () => console.log(origin()));
process.stdin.resume().on("end", () => process.exit());
