/**
 * Tokens of an OpenID Connect provider: which are accepted, and what they allow.
 */
import assert from "node:assert/strict";
import { createPublicKey, sign } from "node:crypto";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";

import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { SignJWT } from "jose";
import WebSocket from "ws";

import {
  call,
  clientStatus,
  keysFetched,
  logged,
  restStatus,
  upgradeStatus,
  urlWith,
} from "../../../../tools/js/bearer.js";
import { Client, NO_RETRIES, clientUrl } from "../../../../tools/js/client.js";
import {
  ACCESS_KEY,
  Gateway,
  SECONDARY_ACCESS_KEY,
} from "../../../../tools/js/gateway.js";
import {
  AUDIENCE,
  Issuer,
  newKey,
  now,
  publicPart,
} from "../../../../tools/js/issuer.js";
import { page } from "../../../../tools/js/pages.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const [rsa, ec, ed] = ["RS256", "ES256", "EdDSA"].map((alg) => newKey(alg));
const [issuer, restOnly, custom] = await Promise.all([
  Issuer.start([rsa, ec, ed]),
  Issuer.start(),
  Issuer.start(),
]);
const toml = `
  ${issuer.toml('for = ["rest", "clients"]')}
  ${restOnly.toml('rights_claim = "scope"')}
  ${custom.toml('audiences = ["api"]\nrights_claim = "realm.roles"\nhubs_claim = "hubs"')}
  ${custom.toml('audiences = ["app"]\nfor = ["clients"]\nhubs_claim = "hubs"\nuser_claim = "id"\nroles_claim = "may"\ngroups_claim = "teams"')}
  [hubs.chat]
  anonymous = true`;
const gateway = await Gateway.start({ after }, { toml });
await keysFetched(gateway, issuer, restOnly, custom);

const encode = (part) =>
  Buffer.from(JSON.stringify(part)).toString("base64url");

/** Each operation of the SDK by the right that it needs, in an order in which all succeed on connection `id` of ann. */
function operations(service, id) {
  const [group, target] = [service.group("g"), { targetName: "g" }];
  const yes = async (answer) => assert.equal(await answer, true);
  return [
    ["group/write", () => group.addConnection(id)],
    ["group/write", () => group.addUser("ann")],
    [
      "group/write",
      () => service.addConnectionsToGroups(["g"], "userId eq 'ann'"),
    ],
    ["hub/send/action", () => service.sendToAll("all")],
    ["group/send/action", () => group.sendToAll("group")],
    ["user/send/action", () => service.sendToUser("ann", "user")],
    [
      "clientConnection/send/action",
      () => service.sendToConnection(id, "connection"),
    ],
    [
      "clientConnection/write",
      () => service.grantPermission(id, "sendToGroup", target),
    ],
    [
      "clientConnection/read",
      () => yes(service.hasPermission(id, "sendToGroup", target)),
    ],
    ["clientConnection/read", () => yes(service.connectionExists(id))],
    ["user/read", () => yes(service.userExists("ann"))],
    ["group/read", () => yes(service.groupExists("g"))],
    [
      "group/read",
      async () =>
        assert.equal(
          (await (await group.listConnections()).next()).value.connectionId,
          id,
        ),
    ],
    [
      "clientConnection/write",
      () => service.revokePermission(id, "sendToGroup", target),
    ],
    ["group/write", () => group.removeConnection(id)],
    ["group/write", () => group.removeUser("ann")],
    ["group/write", () => service.removeConnectionFromAllGroups(id)],
    ["group/write", () => service.removeUserFromAllGroups("ann")],
    [
      "group/write",
      () => service.removeConnectionsFromGroups(["g"], "userId eq 'ann'"),
    ],
    [
      "clientConnection/generateToken/action",
      () => service.getClientAccessToken(),
    ],
    ["clientConnection/write", () => group.closeAllConnections()],
    ["clientConnection/write", () => service.closeConnection(id)],
    ["clientConnection/write", () => service.closeUserConnections("ann")],
    ["clientConnection/write", () => service.closeAllConnections()],
  ];
}

test("with a token credential over TLS, an owner can do everything, a reader can read, and each right allows its operations", async (t) => {
  const secured = await Gateway.start(t, {
    toml: issuer.toml(),
    secured: true,
  });
  await keysFetched(secured, issuer);
  const tlsOptions = { ca: readFileSync(secured.trust.SSL_CERT_FILE) };
  const service = (credential) =>
    new WebPubSubServiceClient(secured.endpoint, credential, "chat", {
      tlsOptions,
    });
  const having = (roles) =>
    service({
      getToken: async () => ({
        token: await issuer.sign({ roles }),
        expiresOnTimestamp: Infinity,
      }),
    });
  const [owner, reader] = ["owner", "reader"].map((client) =>
    service(issuer.credential(client)),
  );
  const connect = async () => {
    const socket = new WebSocket(
      (await owner.getClientAccessToken({ userId: "ann" })).url,
      "json.webpubsub.azure.v1",
      tlsOptions,
    );
    const heard = [];
    socket.on("message", (data) => heard.push(JSON.parse(data)));
    return {
      heard,
      id: await until("connected", () => heard[0]?.connectionId),
    };
  };

  const { id, heard } = await connect();
  const rights = operations(owner).map(([right]) => right);
  for (const [index, right] of rights.entries()) {
    const by = (who) => operations(who, id)[index][1]();
    if (right.endsWith("/read")) await by(reader);
    else
      await assert.rejects(
        by(reader),
        { statusCode: 403, code: "Error.Forbidden" },
        `${index}: ${right}`,
      );
    await assert.rejects(
      by(having(rights.filter((other) => other !== right))),
      { statusCode: 403 },
      `${index}: ${right}`,
    );
    await by(owner);
    if (right === "clientConnection/send/action")
      await until("the messages", () => heard.at(-1).data === "connection");
  }
  await until("the close", () => heard.at(-1).event === "disconnected");
  assert.deepEqual(
    heard.slice(1, -1).map(({ data }) => data),
    ["all", "group", "user", "connection"],
  );

  const second = await connect();
  for (const [index, right] of rights.entries())
    await operations(having(right), second.id)[index][1]();
  for (const right of rights)
    assert.ok(
      page("docs/operations/identity.md").prose.includes(`\`${right}\``),
      right,
    );
});

test("a transaction needs the right of each message, and fencing, revoking, emptying and the audit have rights of their own", async () => {
  const hub = "rights";
  const sends = {
    "hub/send/action": { all: true },
    "group/send/action": { group: "g" },
    "user/send/action": { user: "u" },
    "clientConnection/send/action": { connection: "c" },
  };
  const transaction = (...receivers) => ({
    path: "/:transaction",
    json: { messages: receivers.map((receiver) => ({ ...receiver, data: 1 })) },
  });
  const revoke = "user/revokeTokens/action";
  const all = [
    ...Object.keys(sends),
    "producer/write",
    "hub/read",
    "hub/delete",
    "group/write",
    "clientConnection/write",
    "subscription/write",
    revoke,
  ];
  for (const [needed, request, status] of [
    [["producer/write"], { path: "/producers/p/:fence" }, 200],
    [["producer/write"], { path: "/producers/p/:removeProducer" }, 204],
    [["hub/read"], { method: "GET", path: "/audit" }, 200],
    [["hub/delete"], { path: "/:empty" }, 204],
    [[revoke], { path: "/users/u/:revokeTokens" }, 204],
    ...Object.entries(sends).map(([right, receiver]) => [
      [right],
      transaction(receiver),
      202,
    ]),
    [Object.keys(sends), transaction(...Object.values(sends)), 202],
  ]) {
    const statusWith = (roles) =>
      restStatus(gateway, issuer.sign({ roles }), { ...request, hub });
    for (const right of needed) {
      assert.equal(
        await statusWith(all.filter((other) => other !== right)),
        403,
        right,
      );
      assert.ok(
        page("docs/operations/identity.md").prose.includes(`\`${right}\``),
        right,
      );
    }
    assert.deepEqual(
      [await statusWith(["reader"]), await statusWith(needed)],
      [request.method === "GET" ? 200 : 403, status],
    );
  }
  const audit = await call(gateway, issuer.sign({ roles: ["owner"] }), {
    method: "GET",
    path: "/audit",
    hub,
  });
  assert.equal(
    JSON.parse(audit.body).published,
    8,
    "a refused transaction publishes nothing",
  );
});

test("reading, peeking into, changing and consuming subscriptions are four rights, and a transaction that settles needs the last", async () => {
  const [read, write, consume, send] = [
    "subscription/read",
    "subscription/write",
    "subscription/consume/action",
    "group/send/action",
  ];
  const peek = "subscription/peek/action";
  const [path, settlement] = [
    "/subscriptions/s",
    { delivery: "0123456789abcdef.1.0.2", outcome: "complete" },
  ];
  const settle = [{ subscription: "s", ...settlement }];
  for (const [needed, request, status] of [
    [[write], { method: "PUT", path, json: { groups: ["g"] } }, 201],
    [[read], { method: "GET", path }, 200],
    [[read], { method: "GET", path: "/subscriptions" }, 200],
    [[peek], { method: "GET", path: `${path}/messages?state=dead` }, 200],
    [[write], { method: "PATCH", path, json: { deliveriesMax: 3 } }, 200],
    [[write], { path: `${path}/:replay` }, 200],
    [[write], { path: `${path}/:purge?state=dead` }, 200],
    [[consume], { path: "/subscriptions/none/:pull" }, 404],
    [[consume], { path: `${path}/:settle`, json: settlement }, 409],
    [[consume], { path: "/:transaction", json: { settle } }, 409],
    [
      [consume, send],
      {
        path: "/:transaction",
        json: { messages: [{ group: "out", data: 1 }], settle },
      },
      409,
    ],
    [[send], { path: "/groups/out/streams/s/:append", json: { from: 1 } }, 200],
    [[send], { path: "/groups/out/streams/s/:cancel" }, 204],
    [
      [consume, send],
      {
        path: "/groups/out/streams/s/:append",
        json: { from: 1, subscription: "s", delivery: settlement.delivery },
      },
      409,
    ],
    [[write], { path: `${path}/:deleteSubscription` }, 204],
  ]) {
    const statusWith = (roles) =>
      restStatus(gateway, issuer.sign({ roles }), {
        ...request,
        hub: "queues",
      });
    for (const right of needed) {
      assert.equal(
        await statusWith(
          [read, peek, write, consume, send].filter((other) => other !== right),
        ),
        403,
        right,
      );
      assert.ok(
        page("docs/operations/identity.md").prose.includes(`\`${right}\``),
        right,
      );
    }
    assert.deepEqual(
      [await statusWith(["reader"]), await statusWith(needed)],
      [needed.includes(read) ? 200 : 403, status],
    );
  }
});

test("reading history needs a right that reader lacks, and deleting it needs group/write", async () => {
  const reading = { method: "GET", path: "/groups/g/messages" };
  const deleting = { method: "POST", path: "/groups/g/:deleteHistory" };
  const statuses = (request, ...rights) =>
    Promise.all(
      rights.map((right) =>
        restStatus(gateway, issuer.sign({ roles: [right] }), {
          ...request,
          hub: "history",
        }),
      ),
    );
  // The hub keeps no history, so an authorized read gets 404.
  assert.deepEqual(
    await statuses(
      reading,
      "reader",
      "group/read",
      "group/write",
      "group/history/action",
      "owner",
    ),
    [403, 403, 403, 404, 404],
  );
  assert.deepEqual(
    await statuses(deleting, "reader", "group/history/action", "group/write"),
    [403, 403, 204],
  );
  assert.ok(
    page("docs/operations/identity.md").prose.includes(
      "`group/history/action`",
    ),
  );
});

test("the provider's tokens are accepted with RS256, ES256 and EdDSA, and refused if tampered with", async () => {
  for (const keys of [
    [ed, rsa, ec],
    [ec, ed, rsa],
    [rsa, ec, ed],
  ]) {
    await issuer.setKeys(keys);
    const token = await issuer.token();
    assert.equal(
      JSON.parse(Buffer.from(token.split(".")[0], "base64url")).alg,
      keys[0].alg,
    );
    assert.deepEqual(
      [await restStatus(gateway, token), await clientStatus(gateway, token)],
      [202, 101],
    );
    const promoted = (await issuer.token("reader"))
      .split(".")
      .with(1, token.split(".")[1])
      .join(".");
    assert.equal(await restStatus(gateway, promoted), 401);
  }
});

test("each invalid token gets 401 and the reason, even on an anonymous hub", async () => {
  const [header, claims] = (await issuer.sign({}, { key: ec })).split(".");
  const stranger = newKey();
  const pem = createPublicKey({ key: rsa, format: "jwk" }).export({
    type: "spki",
    format: "pem",
  });
  const wrong = {
    "no token": ["a.b", /malformed/],
    "alg none": [
      `${encode({ alg: "none", kid: ec.kid })}.${claims}.`,
      /not signed with RS256/,
    ],
    "no signature": [`${header}.${claims}.`, /current key/],
    "a signature of zeros": [
      `${header}.${claims}.${Buffer.alloc(64).toString("base64url")}`,
      /current key/,
    ],
    "the RSA key as an HMAC secret": [
      issuer.sign({}, { alg: "HS256", secret: Buffer.from(pem) }),
      /access key/,
    ],
    "the Ed25519 key as an HMAC secret": [
      issuer.sign(
        {},
        { key: ed, alg: "HS256", secret: Buffer.from(ed.x, "base64url") },
      ),
      /access key/,
    ],
    "the id of a key of another kind": [
      issuer.sign({}, { key: ec, kid: rsa.kid }),
      /current key/,
    ],
    "another algorithm than the key declares": [
      issuer.sign({}, { alg: "PS256" }),
      /current key/,
    ],
    HS512: [
      issuer.sign({}, { alg: "HS512", secret: Buffer.from(pem) }),
      /not signed with RS256/,
    ],
    "a critical extension": [
      issuer.sign({}, { crit: ["b64"], b64: true }),
      /crit header/,
    ],
    "a key in the header": [
      issuer.sign(
        {},
        { key: stranger, kid: undefined, jwk: publicPart(stranger) },
      ),
      /current key/,
    ],
    "the key of another trusted issuer": [
      issuer.sign({}, { key: custom.keys[0], jku: `${custom.url}/jwks` }),
      /current key/,
    ],
    "no iss": [issuer.sign({ iss: undefined }), /not an issuer/],
    "another iss": [issuer.sign({ iss: `${issuer.url}/` }), /not an issuer/],
    "no aud": [issuer.sign({ aud: undefined, client_id: "app" }), /has no aud/],
    "an object for aud": [
      issuer.sign({ aud: { [AUDIENCE]: true } }),
      /another audience/,
    ],
    "a longer aud": [
      issuer.sign({ aud: `${AUDIENCE}.example.com` }),
      /another audience/,
    ],
    "no exp": [issuer.sign({ exp: undefined }), /no expiry/],
    "a text for nbf": [issuer.sign({ nbf: "later" }), /nbf must be a number/],
    expired: [issuer.sign({ exp: now() - 310 }), /expired/],
    early: [issuer.sign({ nbf: now() + 900 }), /not valid yet/],
    "no user": [issuer.sign({ sub: undefined }), /no user in its claim sub/],
    "a line feed in the user": [
      issuer.sign({ sub: "a\nb" }),
      /control characters/,
    ],
  };
  for (const [name, [token, reason]] of Object.entries(wrong)) {
    const { status, headers, body } = await call(gateway, token);
    assert.deepEqual(
      [
        status,
        headers.get("www-authenticate"),
        await clientStatus(gateway, token),
      ],
      [401, "Bearer", 401],
      name,
    );
    assert.match(body, reason, name);
  }
});

test("a skewed clock, a list of audiences and a missing kid are accepted, and so are access keys", async () => {
  for (const claims of [
    { exp: now() - 10 },
    { nbf: now() + 290 },
    { aud: ["other", `${AUDIENCE}/`] },
  ]) {
    assert.equal(
      await restStatus(gateway, issuer.sign(claims)),
      202,
      JSON.stringify(claims),
    );
  }
  assert.equal(
    await restStatus(gateway, issuer.sign({}, { kid: undefined })),
    202,
  );
  await serviceOf(gateway).sendToAll("by key");
  assert.equal(await upgradeStatus(await clientUrl(gateway.endpoint)), 101);
});

test("a key set may start with a byte order mark", async (t) => {
  const marked = await Issuer.start([rsa]);
  const body = `\ufeff${JSON.stringify({ keys: [publicPart(rsa)] })}`;
  await marked.setFaults({ "/jwks": { body } });
  const own = await Gateway.start(t, { toml: marked.toml() });
  await keysFetched(own, marked);
  assert.equal(await restStatus(own, marked.sign()), 202);
});

test("a modulus with a leading zero or empty key_ops work; weak keys and keys for other uses do not", async (t) => {
  const [odd, weak, secret] = [
    await Issuer.start([rsa]),
    newKey("RS256", 1024),
    Buffer.alloc(32, 7),
  ];
  const n = Buffer.concat([
    Buffer.alloc(1),
    Buffer.from(rsa.n, "base64url"),
  ]).toString("base64url");
  const variants = {
    zero: { n },
    padded: { n: `${rsa.n}==` },
    dotnet: { key_ops: [] },
    enc: { use: "enc" },
    wrap: { key_ops: ["wrapKey"] },
    pss: { alg: "PS256" },
  };
  const keys = [
    null,
    { kty: "RSA" },
    { kty: "oct", kid: "oct", k: secret.toString("base64url") },
  ];
  keys.push(
    ...Object.entries(variants).map(([kid, more]) => ({
      ...publicPart(rsa),
      kid,
      ...more,
    })),
    publicPart(weak),
  );
  await odd.setFaults({ "/jwks": { body: JSON.stringify({ keys }) } });
  const own = await Gateway.start(t, { toml: odd.toml() });
  await keysFetched(own, odd);
  for (const kid of ["zero", "padded", "dotnet"])
    assert.equal(await restStatus(own, odd.sign({}, { kid })), 202, kid);
  for (const kid of ["enc", "wrap", "pss", undefined])
    assert.equal(await restStatus(own, odd.sign({}, { kid })), 401, kid);
  assert.equal(
    await restStatus(own, odd.sign({}, { kid: "oct", alg: "HS256", secret })),
    401,
  );
  // jose refuses to sign with such a key.
  const unsigned = `${encode({ alg: "RS256", kid: weak.kid })}.${(await odd.sign()).split(".")[1]}`;
  const signature = sign("sha256", Buffer.from(unsigned), {
    key: weak,
    format: "jwk",
  }).toString("base64url");
  assert.match(
    (await call(own, `${unsigned}.${signature}`)).body,
    /current key/,
  );
});

test("rights and hubs come from the configured claims alone", async () => {
  const nested = { aud: "api", realm: { roles: ["owner"] } };
  for (const [from, claims, status] of [
    [issuer, { roles: undefined }, 403],
    [issuer, { roles: "product owner" }, 403],
    [
      issuer,
      { roles: "Microsoft.SignalRService/WebPubSub/hub/send/action" },
      202,
    ],
    [restOnly, { scope: "openid hub/send/action" }, 202],
    [restOnly, { scope: "openid" }, 403],
    [custom, { ...nested, hubs: ["other", "Chat"] }, 202],
    [custom, { ...nested, hubs: "*" }, 202],
    [custom, { ...nested, hubs: ["chats"] }, 403],
    [custom, nested, 403],
    [custom, { ...nested, hubs: "*", aud: "app" }, 401],
  ]) {
    assert.equal(
      await restStatus(gateway, from.sign(claims)),
      status,
      JSON.stringify(claims),
    );
  }
});

test("a client connects with its login token, and gets its user, roles and groups from it", async (t) => {
  const claims = {
    aud: "app",
    hubs: "chat",
    id: 42,
    may: ["webpubsub.sendToGroup.red"],
    teams: ["red"],
  };
  const client = await Client.connect(t, gateway, {
    url: urlWith(gateway, await custom.sign(claims)),
    ...NO_RETRIES,
  });
  await client.sdk.sendToGroup("red", "hello", "text");
  const { fromUserId, data } = await until(
    "its own message",
    () => client.messages[0],
  );
  assert.deepEqual([fromUserId, data], ["42", "hello"]);
  await assert.rejects(
    client.sdk.sendToGroup("blue", "hello", "text"),
    (error) => error.errorDetail.name === "Forbidden",
  );
  assert.equal(await clientStatus(gateway, custom.sign(claims), "other"), 403);
  assert.equal(
    await clientStatus(gateway, custom.sign({ ...claims, aud: "api" })),
    401,
  );
  assert.equal(await clientStatus(gateway, restOnly.token()), 401);
});

test("request ids are scoped to the caller, and outlive its token and the keys", async (t) => {
  const [first, second] = await Promise.all([
    Issuer.start([ec, ed]),
    Issuer.start(),
  ]);
  const own = await Gateway.start(t, { toml: first.toml() + second.toml() });
  await keysFetched(own, first, second);
  const client = await Client.connect(t, own);
  const url = `${own.endpoint}/api/hubs/chat/:send`;
  const byKey = (key) =>
    new SignJWT({})
      .setProtectedHeader({ alg: "HS256" })
      .setAudience(url)
      .setExpirationTime("1h")
      .sign(Buffer.from(key));
  const repeatable = {
    "repeatability-request-id": "1",
    "repeatability-first-sent": new Date().toUTCString(),
  };
  const expected = [];
  for (const ids of [
    { "x-ms-client-request-id": "1" },
    repeatable,
    { ...repeatable, "repeatability-client-id": "c" },
  ]) {
    const body = Object.keys(ids).join();
    for (const [token, isDuplicate] of [
      [first.sign(), false],
      [first.sign({ sub: "bob" }), false],
      [second.sign(), false],
      [byKey(ACCESS_KEY), false],
      [first.sign({ exp: now() + 7200, jti: "renewed" }, { key: ed }), true],
      [byKey(SECONDARY_ACCESS_KEY), true],
    ]) {
      const headers = {
        ...ids,
        authorization: `Bearer ${await token}`,
        "content-type": "text/plain",
      };
      assert.equal(
        (await fetch(url, { method: "POST", headers, body })).status,
        202,
      );
      if (!isDuplicate) expected.push(body);
    }
  }
  await serviceOf(own).sendToAll("end");
  await until(
    "the messages",
    () => client.serverMessages.at(-1)?.data === "end",
  );
  assert.deepEqual(
    client.serverMessages.map(({ data }) => data),
    [...expected, "end"],
  );
});

test("without local_auth the access key is refused, and generated client tokens survive a restart", async (t) => {
  const own = await Gateway.start(t, {
    toml: `local_auth = false\n${issuer.toml()}`,
    disk: true,
  });
  await keysFetched(own, issuer);
  await assert.rejects(serviceOf(own).sendToAll("by key"), {
    statusCode: 401,
    message: /local_auth is off/,
  });
  assert.equal(await upgradeStatus(await clientUrl(own.endpoint)), 401);
  const { token } = JSON.parse(
    (await call(own, issuer.token(), { path: "/:generateToken" })).body,
  );
  await own.stop();
  await own.launch();
  assert.deepEqual(
    [
      await clientStatus(own, token),
      await clientStatus(own, token, "other"),
      await restStatus(own, token),
    ],
    [101, 401, 401],
  );
});

test("without local_auth, generated client tokens outlive the access key, but not reconnection_secret", async (t) => {
  const toml = `local_auth = false\n${issuer.toml()}`;
  const own = await Gateway.start(t, { toml, disk: true });
  await keysFetched(own, issuer);
  const generate = async () => {
    const path = "/:generateToken";
    return JSON.parse((await call(own, issuer.token(), { path })).body).token;
  };
  const leaked = await generate();

  await own.stop();
  own.accessKey = "another-access-key-0123456789abcdef";
  await own.launch();
  assert.equal(await clientStatus(own, leaked), 101);

  await own.stop();
  own.toml = `reconnection_secret = "a-new-secret-0123456789abcdefghijkl"\n${toml}`;
  own.lines.length = 0;
  await own.launch();
  await keysFetched(own, issuer);
  assert.equal(await clientStatus(own, leaked), 401);
  assert.equal(await clientStatus(own, await generate()), 101);
});

test("the audit log names the caller, also one who lacks the right, and no line holds a token", async (t) => {
  const own = await Gateway.start(t, {
    toml: issuer.toml(),
    env: { ONCEWIRE_LOG: "info,oncewire=trace" },
  });
  await keysFetched(own, issuer);
  for (const [client, status] of [
    ["owner", 204],
    ["reader", 403],
  ]) {
    const token = await issuer.token(client);
    assert.equal(
      await restStatus(own, token, { path: "/:closeConnections" }),
      status,
    );
    await logged(own, "audit", `oidc:${client}@${issuer.url}`);
    for (const part of token.split("."))
      assert.ok(!own.lines.join().includes(part));
  }
  await serviceOf(own, { key: SECONDARY_ACCESS_KEY }).closeAllConnections();
  await logged(own, "audit", "key:secondary");
});
