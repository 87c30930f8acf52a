/**
 * The keys of an OpenID Connect provider: rotation, withdrawal, and providers that fail.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import https from "node:https";
import { test } from "node:test";

import {
  call,
  clientStatus,
  keysFetched,
  logged,
  restStatus,
} from "../../../../tools/js/bearer.js";
import { certificate } from "../../../../tools/js/certificates.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import {
  DISCOVERY,
  Issuer,
  newKey,
  publicPart,
} from "../../../../tools/js/issuer.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { inParallel, until } from "../../../../tools/js/waiting.js";

const BOTH = 'for = ["rest", "clients"]';
const DOCUMENT_BYTES_MAX = 256 * 1024;
const COOLDOWN_MS = 30_000;

/** Runs `work` while 8 callers get fresh tokens, send and connect. Nothing may fail. `work` can wait for more rounds. */
async function underLoad(t, gateway, issuer, work) {
  let [rounds, isOver] = [0, false];
  const more = (goal = rounds + 40) =>
    until("more requests", () => rounds >= goal);
  const callers = Array.from({ length: 8 }, async () => {
    for (; !isOver; rounds++) {
      const token = await issuer.token();
      assert.deepEqual(
        await Promise.all([
          restStatus(gateway, token),
          clientStatus(gateway, token),
        ]),
        [202, 101],
      );
    }
  });
  await Promise.all([...callers, work(more).finally(() => (isOver = true))]);
  t.diagnostic(`${rounds} sends and ${rounds} handshakes, 0 failed`);
}

test("the issuer signs with a new key without notice: no request fails, and all share one fetch", async (t) => {
  const issuer = await Issuer.start([newKey("RS256")]);
  const gateway = await Gateway.start(t, { toml: issuer.toml(BOTH) });
  await keysFetched(gateway, issuer);
  const before = await issuer.fetches();
  await underLoad(t, gateway, issuer, async (more) => {
    await more();
    await issuer.setKeys([newKey(), ...issuer.keys]);
    await more();
  });
  assert.equal(await issuer.fetches(), before + 1);
});

// src/identity/key_cache/tests.rs tests the periodic refresh, which is too long to wait for here.
test("a key published in advance works although unknown key ids used up the cooldown; withdrawn keys stop working", async (t) => {
  const [withdrawn, old, next] = [newKey(), newKey(), newKey("EdDSA")];
  const issuer = await Issuer.start([withdrawn, old, next]);
  const gateway = await Gateway.start(t, { toml: issuer.toml(BOTH) });
  await keysFetched(gateway, issuer);
  const stolen = await issuer.token();
  assert.equal(await restStatus(gateway, stolen), 202);
  await issuer.setKeys([old, next]);
  assert.equal(
    await restStatus(gateway, issuer.sign({}, { kid: "unknown" })),
    401,
  );
  await underLoad(t, gateway, issuer, async (more) => {
    await more();
    await issuer.setKeys([next, old]);
    await more();
  });
  assert.deepEqual(
    [await restStatus(gateway, stolen), await clientStatus(gateway, stolen)],
    [401, 401],
  );
  assert.equal(await restStatus(gateway, issuer.token()), 202);
});

test("an issuer that withdraws all its keys causes a warning, and its tokens are refused", async (t) => {
  const issuer = await Issuer.start();
  const gateway = await Gateway.start(t, { toml: issuer.toml() });
  await keysFetched(gateway, issuer);
  await issuer.setFaults({ "/jwks": { body: '{"keys":[]}' } });
  assert.equal(
    await restStatus(gateway, issuer.sign({}, { kid: "unknown" })),
    401,
  );
  await logged(gateway, "WARN", "has no signing key");
  assert.equal(await restStatus(gateway, issuer.token()), 401);
});

test("a flood of unknown key ids causes one fetch and no warning, and others are served", async (t) => {
  const issuer = await Issuer.start();
  const gateway = await Gateway.start(t, { toml: issuer.toml() });
  await keysFetched(gateway, issuer);
  const [good, fetches, lines] = [
    await issuer.token(),
    await issuer.fetches(),
    gateway.lines.length,
  ];
  const began = performance.now();
  await inParallel([...Array(500).keys()], 50, async (number) => {
    assert.equal(
      await restStatus(gateway, issuer.sign({}, { kid: `${number}` })),
      401,
    );
    if (number % 10 === 0) assert.equal(await restStatus(gateway, good), 202);
  });
  // On a slow machine, the flood may outlast a cooldown.
  const cooldowns = Math.ceil((performance.now() - began) / COOLDOWN_MS);
  const extraFetches = (await issuer.fetches()) - fetches;
  assert.ok(
    extraFetches >= 1 && extraFetches <= cooldowns,
    `${extraFetches} fetches in ${cooldowns} cooldowns`,
  );
  assert.deepEqual(
    gateway.lines
      .slice(lines)
      .filter((line) => /WARN.*(token|issuer)/.test(line)),
    [],
  );
});

test("while an issuer hangs, known keys, other issuers and access keys work, and unknown keys get 503", async (t) => {
  const [issuer, other] = [await Issuer.start(), await Issuer.start()];
  const gateway = await Gateway.start(t, {
    toml: issuer.toml(BOTH) + other.toml(),
  });
  await keysFetched(gateway, issuer, other);
  await issuer.setFaults({ "/jwks": { hangs: true } });
  const [unknown, fetches] = [
    await issuer.sign({}, { kid: "unknown" }),
    await issuer.fetches(),
  ];
  // More than the 256 that may wait for one of two issuers. The others are answered at once.
  const flood = Array.from({ length: 300 }, () =>
    restStatus(gateway, unknown).catch(() => "cut"),
  );
  assert.equal(await Promise.race(flood), 503);
  await until(
    "the fetch that hangs",
    async () => (await issuer.fetches()) > fetches,
  );
  assert.equal(await clientStatus(gateway, unknown), 503);
  assert.deepEqual(
    [
      await restStatus(gateway, issuer.token()),
      await clientStatus(gateway, issuer.token()),
    ],
    [202, 101],
  );
  assert.equal(await restStatus(gateway, other.token()), 202);
  await serviceOf(gateway, { retryOptions: { maxRetries: 0 } }).sendToAll(
    "by key",
  );
  // src/http.rs tests the timeout, which is too long to wait for here.
  await gateway.kill();
});

test("a gateway starts despite broken issuers, logs the problem with each, and recovers by itself", async (t) => {
  const good = await Issuer.start();
  const keySet = (bytes) => ({
    "/jwks": {
      body: JSON.stringify({ keys: good.keys.map(publicPart) }).padEnd(bytes),
    },
  });
  const document = (issuer, jwks_uri) => ({
    [DISCOVERY]: { body: JSON.stringify({ issuer, jwks_uri }) },
  });
  await good.setFaults(keySet(DOCUMENT_BYTES_MAX));
  const broken = new Map();
  for (const [said, faults] of Object.entries({
    "key set: the response is larger": () => keySet(DOCUMENT_BYTES_MAX + 1),
    "discovery document: the response is larger": () => ({
      [DISCOVERY]: { isEndless: true },
    }),
    "status 302": () => ({
      "/jwks": { status: 302, headers: { location: `${good.url}/jwks` } },
    }),
    "key set is not JSON": () => ({ "/jwks": { body: "[".repeat(100_000) } }),
    "document is not JSON": () => ({ [DISCOVERY]: { body: "<html>" } }),
    [`names the issuer ${good.url}`]: () =>
      document(good.url, `${good.url}/jwks`),
    "must be https": (url) => document(url, "http://127.0.0.1:1/jwks"),
    "Connection refused": (url) => document(url, "https://127.0.0.1:1/jwks"),
  })) {
    const issuer = await Issuer.start(good.keys);
    await issuer.setFaults(faults(issuer.url));
    broken.set(said, issuer);
  }
  const impostor = https.createServer(
    certificate("impostor", {
      by: certificate("other", { isAuthority: true }),
      usage: "serverAuth",
    }),
  );
  await once(impostor.listen(0, "127.0.0.1").unref(), "listening");
  const untrusted = Object.assign(await Issuer.start(), {
    url: `https://127.0.0.1:${impostor.address().port}/untrusted`,
  });
  broken.set("invalid peer certificate", untrusted);
  const sections = [good, ...broken.values()].map((issuer) => issuer.toml());
  const gateway = await Gateway.start(t, {
    toml: `metrics = true\n${sections.join("")}`,
    env: { ONCEWIRE_LOG: "info,oncewire::identity=debug" },
  });
  await keysFetched(gateway, good);
  assert.equal(await restStatus(gateway, good.token()), 202);
  for (const [said, issuer] of broken) {
    await logged(gateway, issuer.url, said);
    const { status, headers } = await call(gateway, issuer.sign());
    assert.deepEqual([status, headers.has("retry-after")], [503, true], said);
  }
  const mended = broken.get("status 302");
  await mended.setFaults({});
  await keysFetched(gateway, mended);
  assert.equal(await restStatus(gateway, mended.token()), 202);
  assert.equal(
    gateway.lines.filter(
      (line) => line.includes("WARN") && line.includes(untrusted.url),
    ).length,
    1,
  );
  assert.match(
    await (await fetch(`${gateway.endpoint}/metrics`)).text(),
    /issuer_key_fetches_total\{result="failure"\} [1-9]/,
  );
});
