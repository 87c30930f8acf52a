/**
 * The samples of the pages for operators.
 */
import assert from "node:assert/strict";
import { copyFile, readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { Worker } from "../../operations/support/subscriptions.js";
import { keysFetched } from "../../tools/js/bearer.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Issuer } from "../../tools/js/issuer.js";
import { page } from "../../tools/js/pages.js";
import { dev, KEY_OF_DEV, Reader } from "../../tools/js/reader.js";
import { within } from "../../tools/js/waiting.js";
import { withPrograms } from "./setup.js";

const DEPLOY = page("docs/operations/deploy.md");
const TLS = page("docs/operations/tls.md");

test("clients and servers trust the certificate of dev --tls, and serve accepts a supplied certificate", async (t) => {
  const reader = await withPrograms(t);
  const gateway = await dev(reader, " --tls");
  for (const tool of ["keytool", "curl"]) await reader.substitute(tool, ":");
  assert.match(gateway.connectionString, /^Endpoint=https:/);
  const trust = TLS.block("sh", "NODE_EXTRA_CA_CERTS");
  const env = {
    CLIENT_URL: gateway.clientUrl,
    CONNECTION_STRING: gateway.connectionString,
  };
  const all = reader.run(trust, { env });
  all.child.stdin.end();
  assert.match((await all.done()).join("\n"), /wss:/);
  const spoiled = reader.run(trust.replace(".oncewire/", "nowhere/"), { env });
  spoiled.child.stdin.end();
  assert.notEqual(await within("the end without trust", spoiled.ended), 0);
  gateway.stop();
  await within("its end", gateway.ended);

  const pair = path.join(reader.folder, ".oncewire/self-signed.pem");
  for (const file of ["fullchain.pem", "privkey.pem"])
    await copyFile(pair, path.join(reader.folder, file));
  const serving = reader.run(TLS.block("sh", "--tls-cert"), {
    env: { ONCEWIRE_ACCESS_KEY: "a-key-of-these-tests-0123456789abcdef" },
  });
  assert.match(
    await serving.printed(/^(connection string|ready): /),
    /https:\/\/127\.0\.0\.1:/,
  );
});

test("the sample settings file is valid once a key is filled in", async (t) => {
  const reader = await Reader.start(t);
  const settings = DEPLOY.block("toml", "access_key").replaceAll(
    "…",
    "a-key-of-these-tests-0123456789abcdef",
  );
  await reader.paste("oncewire.toml", settings);
  const serving = reader.run(
    "oncewire serve --listen 127.0.0.1:0 --config oncewire.toml",
    { env: { HOOK_TOKEN: "x" } },
  );
  assert.match(
    await serving.printed(/^(connection string|ready): /),
    /https:\/\/chat\.example\.com\/wps/,
  );
});

test("the sample configuration is checked and shown as the page says", async (t) => {
  const configuration = page("docs/operations/configuration.md");
  const lines = await (
    await Reader.start(t)
  )
    .run(configuration.block("sh", "config sample"))
    .done();
  // The page has less padding before the comments, so that the lines fit.
  const unpadded = (line) => line.replace(/ +# /, " # ");
  for (const line of configuration
    .block("text", "# default")
    .trim()
    .split("\n"))
    assert.ok(lines.map(unpadded).includes(unpadded(line)), line);
});

test("a server sends with the token of an identity provider", async (t) => {
  const [reader, issuer] = [await Reader.start(t), await Issuer.start()];
  const gateway = await Gateway.start(t, {
    toml: issuer.toml(),
    secured: true,
  });
  await keysFetched(gateway, issuer);
  await reader.paste(
    "server.mjs",
    page("docs/operations/identity.md").block("js", "getToken"),
  );
  await reader.paste(
    "trusted.pem",
    issuer.authority.cert + (await readFile(gateway.trust.SSL_CERT_FILE)),
  );
  const env = {
    GATEWAY_URL: gateway.endpoint,
    TOKEN_URL: `${issuer.url}/token`,
    CLIENT_ID: "owner",
    CLIENT_SECRET: "secret",
  };
  const [url] = await reader
    .run(
      "npm install @azure/web-pubsub; NODE_EXTRA_CA_CERTS=trusted.pem node server.mjs",
      { env },
    )
    .done();
  assert.match(url, /^wss:.*access_token=ey/);
});

test("the operator's guide to subscriptions lists, replays and purges a dead letter", async (t) => {
  const [reader, guide] = [
    await Reader.start(t),
    page("docs/operations/subscriptions.md"),
  ];
  await dev(reader);
  const run = (...words) => reader.run(guide.block("sh", ...words)).done();
  const columns = (line) => line.trim().split(/ {2,}/);
  /** Compares a table with the page's, apart from the columns that differ in each run. */
  function assertTable([header, row], documented, varying) {
    // The page shows a wide table in parts, each with a header and a row.
    const parts = documented.split("\n\n").map((part) => part.split("\n"));
    const [names, cells] = [0, 1].map((line) =>
      parts.flatMap((part) => columns(part[line])),
    );
    const fixed = (values) =>
      values.filter((_, index) => !varying.includes(names[index]));
    assert.deepEqual(
      [columns(header), fixed(columns(row))],
      [names, fixed(cells)],
    );
  }
  await run("subscription create mailer", "oncewire send");
  assertTable(await run("subscription list"), guide.block("text", "BACKLOG"), [
    "OLDEST",
    "BACKLOG",
  ]);
  assert.ok((await run("subscription update")).includes("  deliveries-max: 3"));
  assert.deepEqual(await run("subscription pause"), [
    "paused subscription mailer in hub chat; waiting messages: 1, leased: 0",
    "resumed subscription mailer in hub chat; waiting messages: 1, leased: 0",
  ]);
  const worker = await Worker.connect(
    t,
    { endpoint: `http://127.0.0.1:${reader.port}` },
    "mailer",
    { key: KEY_OF_DEV },
  );
  const failed = await worker.settleNext("deadLetter", {
    reason: "no such address",
  });
  assertTable(
    await run("subscription messages"),
    guide.block("text", "ATTEMPTS"),
    ["KEY", "AGE"],
  );
  assert.deepEqual(await run("subscription replay"), [
    "replayed dead letters: 1",
  ]);
  const replayed = await worker.settleNext("deadLetter");
  assert.deepEqual(
    [replayed.group, replayed.data, replayed.delivery.attempt],
    [failed.group, failed.data, 1],
  );
  const [purged, deleted] = await run("subscription purge");
  assert.equal(purged, "purged dead messages: 1");
  assert.match(deleted, /^deleted subscription mailer/);
});
