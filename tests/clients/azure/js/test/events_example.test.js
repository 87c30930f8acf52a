/**
 * The example application of docs/guides/event-handlers.md, as it is, behind a gateway with the configuration that stands beside it.
 */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";

import { clientUrl } from "../../../../tools/js/client.js";
import { assertRefusesForgeries } from "../../../../tools/js/forged_events.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { freePort } from "../../../../tools/js/ports.js";
import {
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { KEY_OF_DEV, Reader } from "../../../../tools/js/reader.js";
import { callRest, fetchRest } from "../../../../tools/js/service.js";
import { until, within } from "../../../../tools/js/waiting.js";

const folder = "web-demo/event-handler";

/** Runs a script of the example; `lines` has what it prints. */
function run(t, script, args, env) {
  const lines = [];
  const started = startCommand(
    process.execPath,
    [repositoryFile(`${folder}/${script}`), ...args],
    {
      env,
      onLine: (_, line) => lines.push(line),
    },
  );
  t.after(() => started.child.kill());
  const printed = (text) =>
    until(`${script} ${args} to print "${text}", not ${lines}`, () =>
      lines.includes(text),
    );
  return { ...started, lines, printed };
}

test("two users chat, even across a crash, and an unauthorized user is refused", async (t) => {
  const port = await freePort();
  const configured = await readFile(
    repositoryFile(`${folder}/oncewire.toml`),
    "utf8",
  );
  assert.match(configured, /127\.0\.0\.1:3000\//);
  const gateway = await Gateway.start(t, {
    toml: configured.replace(":3000/", `:${port}/`),
    disk: true,
  });
  const server = run(t, "server.js", [], {
    PORT: `${port}`,
    ONCEWIRE_CONNECTION_STRING: gateway.connectionString,
    HOOK_TOKEN: KEY_OF_DEV,
  });
  const CHAT_SERVER = `http://127.0.0.1:${port}`;
  await server.printed(`the chat server is ready on ${CHAT_SERVER}`);

  const ann = run(t, "client.js", ["ann"], { CHAT_SERVER });
  const bob = run(t, "client.js", ["bob"], { CHAT_SERVER });
  const carol = run(t, "client.js", ["carol", "attic"], { CHAT_SERVER });
  await Promise.all([
    ann.printed("you are in lobby"),
    bob.printed("you are in lobby"),
    carol.printed("you are in attic"),
  ]);
  await server.printed("carol is in attic");

  ann.child.stdin.write("hello\nstill there?\n");
  await bob.printed("ann: hello");
  await ann.printed("(that was number 2)");
  bob.child.stdin.write("yes\n");
  await ann.printed("bob: yes");
  await bob.printed("(that was number 1)");
  assert.deepEqual(ann.lines, [
    "you are in lobby",
    "ann: hello",
    "(that was number 1)",
    "ann: still there?",
    "(that was number 2)",
    "bob: yes",
  ]);
  assert.deepEqual(carol.lines, ["you are in attic"]);

  // The server has published the message, but may not have responded before the gateway is killed.
  ann.child.stdin.write("boom\n");
  await bob.printed("ann: boom");
  await gateway.kill();
  await gateway.launch();
  await ann.printed("(that was number 3)");
  bob.child.stdin.write("all quiet\n");
  await ann.printed("bob: all quiet");
  for (const { lines } of [ann, bob])
    assert.equal(lines.filter((line) => line === "ann: boom").length, 1);

  // A user can only send events. A holder of the access key can also publish to the room.
  const urlOfEve = await clientUrl(gateway.endpoint, { userId: "eve" });
  for (const [dataType, data] of [
    ["json", {}],
    ["binary", "/w=="],
    ["text", "x".repeat(501)],
  ]) {
    const eve = await JsonClient.connect(t, urlOfEve);
    eve.send({ type: "event", event: "say", dataType, data, ackId: 1 });
    await until("the refusal", () => eve.closedWith ?? eve.of("ack")[0]?.error);
  }
  for (const json of [null, 1, { from: { toString: null } }])
    await fetchRest(gateway, "POST", "chat/groups/lobby/:send", { json });
  bob.child.stdin.write("what was that?\n");
  await ann.printed("bob: what was that?");

  // A renewal keeps the room and the count.
  const urlOfDan = (expirationTimeInMinutes) =>
    clientUrl(gateway.endpoint, { userId: "dan", expirationTimeInMinutes });
  const dan = await JsonClient.connect(t, `${await urlOfDan(10)}&room=attic`);
  const hello = { type: "event", event: "say", dataType: "text", data: "hi" };
  dan.send({ ...hello, ackId: 1 });
  await dan.ack(1);
  assert.deepEqual((await dan.renew(await urlOfDan(20))).groups, ["attic"]);
  dan.send({ ...hello, ackId: 2 });
  await dan.ack(2);
  assert.deepEqual(dan.of("message").at(-1).data, { said: 2 });

  // After a revocation, the handler sets both again.
  await callRest(gateway, "POST", "chat/users/dan/:revokeTokens");
  const path = "chat/:generateToken?userId=dan";
  const { token } = await callRest(gateway, "POST", path);
  const newUrl = new URL(dan.url);
  newUrl.searchParams.set("access_token", token);
  assert.deepEqual((await dan.renew(newUrl)).groups, ["attic"]);
  dan.send({ ...hello, ackId: 3 });
  await dan.ack(3);
  assert.deepEqual(dan.of("message").at(-1).data, { said: 1 });

  // That also holds if a renewal has outrun the revocation, so that its token stays valid.
  const issuedBefore = new Date(Date.now() - 3_600_000).toISOString();
  const revocation = `chat/users/dan/:revokeTokens?issuedBefore=${issuedBefore}`;
  await callRest(gateway, "POST", revocation);
  await dan.renew(newUrl);
  dan.send({ ...hello, ackId: 4 });
  await dan.ack(4);
  assert.deepEqual(dan.of("message").at(-1).data, { said: 1 });

  ann.child.stdin.end();
  assert.equal((await within("ann's end", ann.ended)).code, 0);
  const admin = run(t, "client.js", ["admin"], { CHAT_SERVER });
  assert.equal((await within("the admin's end", admin.ended)).code, 1);
  assert.match(admin.lines.join(), /not in: .*403/);
  assert.ok(server.lines.includes('"admin" may not come in'));
});

test("with its own keys, the example publishes the gateway's events and no forged ones", async (t) => {
  const reader = await Reader.start(t);
  const port = await freePort();
  const configured = await readFile(
    repositoryFile(`${folder}/oncewire.toml`),
    "utf8",
  );
  await reader.paste(
    "oncewire.toml",
    configured.replace(":3000/", `:${port}/`),
  );
  const serve = "oncewire serve --config oncewire.toml --listen 127.0.0.1:7080";
  await reader.run(serve).printed(/^ready:/);
  const server = run(t, "server.js", [], {
    PORT: `${port}`,
    ONCEWIRE_CONNECTION_STRING: `Endpoint=http://127.0.0.1:${reader.port};AccessKey=${KEY_OF_DEV};`,
  });
  const CHAT_SERVER = `http://127.0.0.1:${port}`;
  await server.printed(`the chat server is ready on ${CHAT_SERVER}`);
  const ann = run(t, "client.js", ["ann"], { CHAT_SERVER });
  await ann.printed("you are in lobby");

  for (const path of ["eventhandler/say", "EventHandler/say", "eventhandler"])
    await assertRefusesForgeries(`${CHAT_SERVER}/${path}`, KEY_OF_DEV);
  ann.child.stdin.write("hello\n");
  await ann.printed("(that was number 1)");
  assert.deepEqual(ann.lines, [
    "you are in lobby",
    "ann: hello",
    "(that was number 1)",
  ]);
});

test("a public gateway refuses the example's key", async (t) => {
  const reader = await Reader.start(t);
  const file = repositoryFile(`${folder}/oncewire.toml`);
  const gateway = reader.run(
    `oncewire serve --config "${file}" --listen 0.0.0.0:7080`,
  );
  assert.equal(await within("its end", gateway.ended), 2);
  assert.match(gateway.errors.join(), /access_key.*not on loopback/);
});

test("with another access key, the server does not start without a token of its own", async (t) => {
  for (const env of [{}, { HOOK_TOKEN: "" }]) {
    const server = run(t, "server.js", [], {
      PORT: "0",
      ONCEWIRE_CONNECTION_STRING:
        "Endpoint=http://127.0.0.1:1;AccessKey=another;",
      ...env,
    });
    assert.equal((await within("its end", server.ended)).code, 1);
    assert.match(server.lines.join(), /bearer_token is not set/);
  }
});
