/**
 * Identity providers as companies run them: their claims and algorithms, other URLs, a proxy, and a cluster.
 */
import assert from "node:assert/strict";
import { createPrivateKey, sign } from "node:crypto";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";

import {
  call,
  clientStatus,
  keysFetched,
  logged,
  restStatus,
  urlWith,
} from "../../tools/js/bearer.js";
import { clientUrl } from "../../tools/js/client.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Issuer, newKey, publicPart } from "../../tools/js/issuer.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { binary } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { AdminGateway } from "../support/admin.js";
import { Daemon, needs, run, temporaryFolder } from "../support/programs.js";

const GUIDE = page("docs/operations/identity.md");
const DISCOVERY = "/.well-known/openid-configuration";

/** Starts a gateway with these `[[oidc]]` sections, which all get their keys from `issuer`. */
async function gatewayWithKeysOf(t, issuer, sections, options) {
  const keys = `jwks_url = "${issuer.url}/jwks"\n`;
  const gateway = await Gateway.start(t, {
    toml: sections.map((section) => `${section}\n${keys}`).join(""),
    ...options,
  });
  await until(
    "the keys",
    () =>
      gateway.lines.filter((line) =>
        line.includes("the keys of an issuer were fetched"),
      ).length === sections.length,
  );
  return gateway;
}

/** For each product of the guide: the claims of an owner's token, and changes to them with the status that they get. */
const PRODUCTS = {
  "keycloak.example.com": [
    {
      aud: ["chat.example.com", "account"],
      typ: "Bearer",
      azp: "server",
      resource_access: { "chat.example.com": { roles: ["owner"] } },
    },
    [
      {
        resource_access: { other: { roles: ["owner"] } },
        realm_access: { roles: ["owner"] },
      },
      403,
    ],
    [{ typ: "ID", aud: "chat.example.com" }, 401],
    [{ aud: "account" }, 401],
  ],
  "cognito-idp": [
    {
      aud: null,
      sub: null,
      client_id: "app",
      token_use: "access",
      scope: "ow/owner",
    },
    [{ scope: "openid ow/hub/send/action" }, 202],
    [{ aud: [] }, 202],
    [{ scope: "owner other/owner ow/reader" }, 403],
    [{ client_id: "other" }, 401],
    [{ client_id: "other", azp: "app" }, 401],
    [{ client_id: null }, 401],
    [{ token_use: null }, 401],
    [{ token_use: "id" }, 401],
    [{ aud: "app" }, 401],
    [{ aud: 7 }, 401],
  ],
  microsoftonline: [
    {
      aud: "APPLICATION_ID",
      idtyp: "app",
      oid: "0f1e",
      roles: ["owner"],
      ver: "2.0",
    },
    [{ idtyp: null, nonce: "of an ID token" }, 401],
    [{ iss: "https://login.microsoftonline.com/OTHER/v2.0" }, 401],
  ],
  "auth0.example.com": [
    {
      aud: ["https://chat.example.com", "https://auth0.example.com/userinfo"],
      sub: "app@clients",
      azp: "app",
      permissions: ["owner"],
    },
    [{ permissions: [], scope: "owner" }, 403],
    [{ aud: "app" }, 401],
  ],
  "okta.example.com": [
    { aud: "api://default", cid: "app", scp: ["ow.owner"] },
    [{ scp: ["owner"] }, 403],
  ],
  "zitadel.example.com": [
    {
      aud: ["app", "PROJECT_ID"],
      "urn:zitadel:iam:org:project:PROJECT_ID:roles": {
        owner: { 42: "example.com" },
      },
    },
    [
      {
        "urn:zitadel:iam:org:project:PROJECT_ID:roles": {
          owner: false,
          reader: { owner: "example.com" },
        },
      },
      403,
    ],
  ],
};

test("the guide's settings accept each product's access tokens, and not its other tokens", async (t) => {
  const issuer = await Issuer.start();
  const sections = Object.keys(PRODUCTS).map((name) =>
    GUIDE.block("toml", name),
  );
  const gateway = await gatewayWithKeysOf(t, issuer, sections);
  for (const [index, [owner, ...variants]] of Object.values(
    PRODUCTS,
  ).entries()) {
    const [, iss] = /issuer = "(.*)"/.exec(sections[index]);
    for (const [changes, status] of [[{}, 202], ...variants]) {
      assert.equal(
        await restStatus(
          gateway,
          issuer.tokenWith({ iss, ...owner, ...changes }),
        ),
        status,
        `${iss} ${JSON.stringify(changes)}`,
      );
    }
  }
});

test("a claim can be named whatever its keys contain", async (t) => {
  const ambiguous = { a: { b: { c: ["owner"] }, "b.c": ["reader"] } };
  const cases = [
    [
      "https://example.com/roles",
      { "https://example.com/roles": ["owner"] },
      202,
    ],
    [
      "https://example.com/claims.chat/v1.0.roles",
      { "https://example.com/claims": { "chat/v1.0": { roles: "owner" } } },
      202,
    ],
    [
      "/https:~1~1example.com~1claims/~0/0",
      { "https://example.com/claims": { "~": [["owner"]] } },
      202,
    ],
    ["a.b.c", ambiguous, 202],
    ["/a/b.c", ambiguous, 403],
    ["a.b.c", { ...ambiguous, "a.b.c": ["reader"] }, 403],
    ["a.b.c", { a: { b: {} }, "a.b": { c: { owner: true } } }, 202],
    ["ext.scope", { ext: { scope: "openid owner" } }, 202],
    ["ext.title", { ext: { title: "product owner" } }, 403],
  ];
  const issuer = await Issuer.start();
  const sections = cases.map(
    ([name], index) =>
      `[[oidc]]\nissuer = "case-${index}"\nrights_claim = "${name}"`,
  );
  const clients = `[[oidc]]\nissuer = "clients"\nfor = ["clients"]\nrequired_claims = { "x.y.verified" = "true" }\npermission_prefix = "ow/"
    ${["user", "hubs", "roles", "groups"].map((key) => `${key}_claim = "x.y.${key}"`).join("\n")}`;
  const gateway = await gatewayWithKeysOf(t, issuer, [...sections, clients]);
  for (const [index, [name, claims, status]] of cases.entries()) {
    assert.equal(
      await restStatus(
        gateway,
        issuer.tokenWith({ iss: `case-${index}`, ...claims }),
      ),
      status,
      name,
    );
  }

  const claims = {
    verified: true,
    user: "ann",
    hubs: ["chat"],
    roles: ["ow/webpubsub.sendToGroup.red", "webpubsub.sendToGroup"],
    groups: ["red"],
  };
  const token = (changes) =>
    issuer.tokenWith({ iss: "clients", "x.y": { ...claims, ...changes } });
  assert.deepEqual(
    [
      await clientStatus(gateway, token({ verified: false })),
      await clientStatus(gateway, token(), "other"),
    ],
    [401, 403],
  );
  const ann = await JsonClient.connect(t, urlWith(gateway, await token()));
  ann.send(
    ...["red", "blue"].map((group, index) => ({
      type: "sendToGroup",
      group,
      data: 1,
      ackId: index + 1,
    })),
  );
  assert.equal((await ann.ack(2)).error.name, "Forbidden");
  assert.equal((await ann.received("message", 1))[0].fromUserId, "ann");
});

test("each algorithm is accepted with its own keys only, beside keys that can't be used", async (t) => {
  const rsa = newKey("RS256");
  const rsaKeys = ["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"].map(
    (alg) => ({ ...rsa, alg, kid: alg }),
  );
  const [p256, p384, ed, p521] = ["ES256", "ES384", "EdDSA", "ES512"].map(
    (alg) => newKey(alg),
  );
  const keys = [
    ...rsaKeys,
    p256,
    p384,
    ed,
    p521,
    { ...rsa, kid: "enc", alg: "RSA-OAEP", use: "enc" },
  ];
  const issuer = await Issuer.start(keys);
  // As in Entra ID's key set, these keys declare no algorithm.
  const undeclared = await Issuer.start([rsa]);
  const unknown = { kty: "AKP", alg: "ML-DSA-44", kid: rsa.kid, pub: "AA" };
  await undeclared.setFaults({
    "/jwks": {
      body: JSON.stringify({
        keys: [unknown, ...[rsa, p256, p384, ed].map(publicPart)],
      }),
    },
  });
  const gateway = await Gateway.start(t, {
    toml: issuer.toml() + undeclared.toml(),
  });
  await keysFetched(gateway, issuer, undeclared);

  for (const key of keys.slice(0, -1)) {
    await issuer.setKeys([key, ...keys.filter((other) => other !== key)]);
    const [token, reader] = [
      await issuer.token(),
      await issuer.token("reader"),
    ];
    assert.equal(
      JSON.parse(Buffer.from(token.split(".")[0], "base64url")).alg,
      key.alg,
    );
    assert.equal(
      await restStatus(gateway, token),
      key === p521 ? 401 : 202,
      key.alg,
    );
    assert.equal(
      await restStatus(
        gateway,
        reader.split(".").with(1, token.split(".")[1]).join("."),
      ),
      401,
      key.alg,
    );
  }
  for (const { alg } of rsaKeys) {
    assert.equal(
      await restStatus(gateway, undeclared.sign({}, { alg })),
      202,
      alg,
    );
    assert.equal(
      await restStatus(
        gateway,
        issuer.sign({}, { key: rsa, alg, kid: "PS384" }),
      ),
      alg === "PS384" ? 202 : 401,
      alg,
    );
    assert.equal(
      await restStatus(gateway, issuer.sign({}, { key: rsa, alg, kid: "enc" })),
      401,
      alg,
    );
  }

  const claims = (await undeclared.sign()).split(".")[1];
  for (const [alg, key, hash, status] of [
    ["ES384", p384, "sha384", 202],
    ["ES384", p256, "sha384", 401],
    ["ES256", p384, "sha256", 401],
    ["PS256", rsa, "sha256", 401],
    ["Ed25519", ed, null, 202],
  ]) {
    const unsigned = `${Buffer.from(JSON.stringify({ alg, kid: key.kid })).toString("base64url")}.${claims}`;
    const signature = sign(hash, Buffer.from(unsigned), {
      key: createPrivateKey({ key, format: "jwk" }),
      dsaEncoding: "ieee-p1363",
    });
    assert.equal(
      await restStatus(
        gateway,
        `${unsigned}.${signature.toString("base64url")}`,
      ),
      status,
      `${alg} with a key for ${key.alg}`,
    );
  }
});

test("jwks_url finds the keys of an issuer that can't be reached, and a discovery document must name its issuer", async (t) => {
  const [issuer, other, iss] = [
    await Issuer.start(),
    await Issuer.start(),
    "https://login.invalid",
  ];
  await other.setFaults({
    [DISCOVERY]: {
      body: JSON.stringify({ issuer: iss, jwks_uri: `${issuer.url}/jwks` }),
    },
  });
  const gateway = await Gateway.start(t, {
    toml: `[[oidc]]\nissuer = "${iss}"\njwks_url = "${issuer.url}/jwks"${other.toml()}`,
  });
  await keysFetched(gateway, { url: iss });
  await logged(gateway, other.url, "must match exactly");
  const statuses = [iss, issuer.url, other.url].map((iss) =>
    restStatus(gateway, issuer.token("owner", "", { iss })),
  );
  assert.deepEqual(await Promise.all(statuses), [202, 401, 503]);
});

test("the debug log says why a token is refused, and holds no part of it", async (t) => {
  const issuer = await Issuer.start();
  const [, ONCEWIRE_LOG] = /ONCEWIRE_LOG=([^`]+)/.exec(GUIDE.prose);
  const gateway = await gatewayWithKeysOf(
    t,
    issuer,
    [`[[oidc]]\nissuer = "${issuer.url}"`],
    { env: { ONCEWIRE_LOG } },
  );
  for (const [signing, ...words] of [
    [
      issuer.sign({ iss: "https://typo\n" }),
      "not an issuer",
      'iss="https://typo\\n"',
    ],
    [issuer.sign({}, { kid: "old" }), "none has its kid", 'kid="old"'],
    [
      issuer.sign({}, { key: newKey(), kid: issuer.keys[0].kid }),
      "the signature is wrong",
    ],
    [
      issuer.sign({}, { key: newKey("ES512") }),
      "not signed with RS256",
      'alg="ES512"',
    ],
    [issuer.sign({ aud: "account" }), "another audience", 'aud="account"'],
    [
      issuer.sign({ aud: undefined, client_id: "app" }),
      "has no aud",
      'client_id="app"',
    ],
    [
      issuer.sign({ roles: undefined, permissions: ["owner"] }),
      "lists no rights",
      '"permissions"',
    ],
    [issuer.sign({ roles: ["Owner"] }), "lacks a right", '"Owner"'],
  ]) {
    const token = await signing;
    await call(gateway, token);
    await logged(gateway, ...words);
    for (const part of token.split("."))
      assert.ok(!gateway.lines.join().includes(part));
  }
});

/** Starts Squid, and returns its URL. Only it can resolve the `.test` hosts, and it refuses all others. */
async function startSquid(t) {
  const [folder, port] = [await temporaryFolder(t), await freePort()];
  const [config, hosts] = ["squid.conf", "hosts"].map((name) =>
    path.join(folder, name),
  );
  await writeFile(hosts, "127.0.0.1 login.test app.test collector.test\n");
  // Started by root, Squid reads that file as another user.
  await run("chmod", ["-R", "a+rX", folder]);
  const settings = `http_port 127.0.0.1:${port}
    hosts_file ${hosts}
    acl known dstdomain -n .test
    http_access allow known
    http_access deny all
    cache deny all
    access_log none
    cache_log /dev/null
    pid_filename none
    netdb_filename none
    pinger_enable off
    dns_nameservers 127.0.0.1
    visible_hostname proxy
    max_filedescriptors 1024
    shutdown_lifetime 0 seconds\n`;
  await writeFile(config, settings);
  await new Daemon(t, "squid", [
    "-N",
    "-d",
    "1",
    "-n",
    `test${port}`,
    "-f",
    config,
  ]).listens("127.0.0.1", port);
  return `http://127.0.0.1:${port}`;
}

test(
  "keys, events and traces go through Squid, except to loopback and to the hosts in NO_PROXY",
  needs("squid"),
  async (t) => {
    const [proxy, issuer] = [await startSquid(t), await Issuer.start()];
    const isProxied = {};
    const server = http.createServer((request, response) => {
      isProxied[request.url] = /squid/.test(request.headers.via);
      request
        .resume()
        .on("end", () =>
          response.end(
            request.url === "/jwks"
              ? JSON.stringify({ keys: issuer.keys.map(publicPart) })
              : "",
          ),
        );
    });
    await once(server.listen(0, "127.0.0.1").unref(), "listening");
    const { port } = server.address();
    const settings = (login, app) => `
    ${issuer.toml(`jwks_url = "${issuer.url.replace("127.0.0.1", login)}/jwks"`)}
    [[oidc]]
    issuer = "plain"
    jwks_url = "http://${login}:${port}/jwks"
    allow_insecure_http = true
    [[hubs.chat.event_handlers]]
    url_template = "http://${app}:${port}/events"
    user_event_pattern = "*"
    abuse_protection = false`;
    const start = ([login, app, collector], NO_PROXY) => {
      const traces = {
        OTEL_EXPORTER_OTLP_ENDPOINT: `http://${collector}:${port}`,
        OTEL_TRACES_SAMPLER: "always_on",
      };
      return Gateway.start(t, {
        toml: settings(login, app),
        env: { ...traces, HTTP_PROXY: proxy, HTTPS_PROXY: proxy, NO_PROXY },
      });
    };
    const remote = ["login.test", "app.test", "collector.test"];

    for (const hosts of [remote, ["127.0.0.1", "localhost", "127.0.0.1"]]) {
      const gateway = await start(hosts, "other.test");
      await keysFetched(gateway, issuer, { url: "plain" });
      assert.equal(await restStatus(gateway, issuer.token()), 202);
      const client = await JsonClient.connect(
        t,
        await clientUrl(gateway.endpoint),
      );
      client.send({
        type: "event",
        event: "e",
        dataType: "text",
        data: "x",
        ackId: 1,
      });
      assert.ok((await client.ack(1)).success);
      const expected = hosts === remote;
      await until("the traces", () => isProxied["/v1/traces"] === expected);
      assert.deepEqual(isProxied, {
        "/jwks": expected,
        "/events": expected,
        "/v1/traces": expected,
      });
      await client.close();
      await gateway.stop();
    }
    await logged(
      await start(remote, "login.test"),
      "can't fetch the keys",
      issuer.url,
    );
  },
);

test("without local_auth, gateways accept each other's tokens, and a session outlives the key that opened it", async (t) => {
  const issuer = await Issuer.start();
  const gateways = await AdminGateway.cluster(
    t,
    ["a", "b"],
    `local_auth = false\n${issuer.toml('for = ["rest", "clients"]\nhubs = ["Chat"]')}`,
  );
  for (const { daemon } of gateways) await keysFetched(daemon, issuer);
  const [a, b] = gateways;

  const { token } = JSON.parse(
    (await call(a, issuer.token(), { path: "/:generateToken?userId=bob" }))
      .body,
  );
  // As behind a load balancer, both gateways have one host name.
  const bob = await JsonClient.connect(t, urlWith(b, token), undefined, {
    headers: { host: new URL(a.endpoint).host },
  });
  assert.equal((await bob.connected()).userId, "bob");

  const login = await issuer.sign();
  assert.equal(await clientStatus(a, login, "invented"), 403);
  const ann = await JsonClient.connect(t, urlWith(a, login));
  await ann.connected();
  await ann.lose();
  await issuer.setKeys([newKey()]);
  assert.equal(
    await restStatus(b, issuer.token(), { path: "/users/ann/:send" }),
    202,
  );
  assert.equal(await clientStatus(b, login), 401);
  ann.url = new URL(urlWith(b, login));
  await ann.recover();
  await ann.received("message", 1);

  await assert.rejects(
    run(binary("oncewire"), ["token", "--hub", "chat", "--config", a.config]),
    /local_auth is off/,
  );
});
