/** Starting, failing to start, and cleaning up. */
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import {
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import os from "node:os";
import path from "node:path";
import readline from "node:readline";
import { test } from "node:test";

import { binaryPath, startGateway } from "oncewire";

import { open, stopAndCheck, until } from "./support.mjs";

const JSON_PROTOCOL = "json.webpubsub.azure.v1";
const firstLine = async (child) =>
  (await once(readline.createInterface({ input: child.stdout }), "line"))[0];

/** Makes a new folder the place of temporary files, and returns a function that lists it. */
function watchTemporaryFiles(t) {
  const parent = os.tmpdir();
  const folder = (process.env.TMPDIR = mkdtempSync(path.join(parent, "ow-")));
  t.after(() =>
    rmSync(folder, { recursive: true }, (process.env.TMPDIR = parent)),
  );
  return () => readdirSync(folder);
}

function isRunning(pid) {
  try {
    return process.kill(pid, 0);
  } catch {
    return false;
  }
}

test("gateways have their own ports and keys, and stop() leaves nothing", async (t) => {
  const files = watchTemporaryFiles(t);
  process.env.ONCEWIRE_STORE = "nats";
  t.after(() => delete process.env.ONCEWIRE_STORE);
  const [one, other] = await Promise.all([startGateway(), startGateway()]);
  assert.equal(files().length, 2);
  await assert.rejects(
    open(
      one
        .clientUrl()
        .replace(new URL(one.endpoint).host, new URL(other.endpoint).host),
    ),
    /401/,
  );
  await until(() => /pid=\d+/.test(one.log));
  await other.crash();
  await Promise.all([one.stop(), one.stop(), other[Symbol.asyncDispose]()]);
  assert.deepEqual(
    [files(), isRunning(Number(/pid=(\d+)/.exec(one.log)[1]))],
    [[], false],
  );
  await assert.rejects(one.restart(), /the gateway is stopped/);
});

test("stop() ends a fault that waits for a socket", async () => {
  const gateway = await startGateway();
  await Promise.all([
    assert.rejects(gateway.dropSocket(), { name: "GatewayError" }),
    gateway.stop(),
  ]);
});

test("a client URL has its user and roles, and settings take effect", async (t) => {
  const gateway = await startGateway({ hubs: { open: { anonymous: true } } });
  t.after(() => stopAndCheck(t, gateway));
  const socket = await open(
    gateway.clientUrl({ user: "-ünï cödé", roles: [] }),
    JSON_PROTOCOL,
  );
  socket.send(JSON.stringify({ type: "joinGroup", group: "g", ackId: 1 }));
  await until(() => socket.frames.length === 2);
  const [connected, ack] = socket.frames.map((frame) => JSON.parse(frame));
  assert.deepEqual(
    [connected.userId, ack.error.name],
    ["-ünï cödé", "Forbidden"],
  );
  await open(`${gateway.endpoint}/client/hubs/open`);
  await assert.rejects(open(`${gateway.endpoint}/client/hubs/chat`), /401/);
  assert.throws(() => gateway.clientUrl({ hub: "no spaces" }), /--hub/);
  assert.throws(() => gateway.clientUrl({ userId: "ann" }), /no option userId/);
  for (const options of [
    { user: null },
    { hub: null },
    { groups: [undefined] },
    { groups: "lobby" },
    { roles: "admin" },
  ]) {
    assert.throws(() => gateway.clientUrl(options), /arrays of strings/);
  }
  await assert.rejects(gateway.dropSocket(null), /takes nothing, or an object/);
});

test("a failed start says why, and leaves nothing", async (t) => {
  const files = watchTemporaryFiles(t);
  const cases = [
    [
      { hubs: { chat: { anonymus: true } } },
      /unknown key hubs.chat.anonymus.*anonymous/,
    ],
    [
      { retry_guard_seconds: "ten" },
      /retry_guard_seconds: must be a whole number/,
    ],
    [{ data_dir: "/" }, /data_dir can't be set/],
    ["text", /invalid settings/],
    // Only the gateway's own process finds this.
    [
      {
        tls_cert: "missing.pem",
        tls_key: "missing.pem",
        tls_listen: "127.0.0.1:0",
      },
      /missing\.pem/,
    ],
  ];
  for (const [settings, message] of cases)
    await assert.rejects(startGateway(settings), {
      name: "GatewayError",
      message,
    });
  assert.deepEqual(files(), []);
});

for (const [how, ending] of Object.entries({
  "forgets to stop it": "",
  "is killed": 'process.kill(process.pid, "SIGKILL")',
  "is killed with its process group": 'process.kill(-process.pid, "SIGKILL")',
})) {
  test(`nothing is left if the test ${how}`, async (t) => {
    const files = watchTemporaryFiles(t);
    const program = `require("oncewire").startGateway().then(() => { console.log("ready"); process.stdin.on("end", () => { ${ending} }).resume(); })`;
    const child = spawn(process.execPath, ["--eval", program], {
      detached: true,
      stdio: ["pipe", "pipe", "inherit"],
    });
    await firstLine(child);
    assert.equal(files().length, 1);
    child.stdin.end();
    await once(child, "exit");
    // The data is removed only after the gateway's process has ended.
    await until(() => files().length === 0);
  });
}

test("nothing is left if the supervisor is killed", async (t) => {
  const files = watchTemporaryFiles(t);
  const supervisor = spawn(binaryPath(), ["fixture"]);
  supervisor.stderr.resume();
  supervisor.stdin.write("{}\n");
  await firstLine(supervisor);
  supervisor.kill("SIGKILL");
  // The gateway's process shares standard error, so this waits for its end too.
  await once(supervisor, "close");
  assert.deepEqual(files(), []);
});

test("no request reaches the faults under serve, or through a test gateway's port", async (t) => {
  const env = { ONCEWIRE_ACCESS_KEY: "k".repeat(32) };
  const serve = spawn(
    binaryPath(),
    ["serve", "--listen=127.0.0.1:0", "--store=memory"],
    { env, stdio: ["pipe", "pipe", "ignore"] },
  );
  const gateway = await startGateway({ access_key: env.ONCEWIRE_ACCESS_KEY });
  t.after(() => (serve.kill("SIGKILL"), gateway.stop()));
  serve.stdin.write('{}\n{"dropSocket":{}}\n"crash"\n');
  for (const endpoint of [
    (await firstLine(serve)).replace("ready: ", ""),
    gateway.endpoint,
  ]) {
    const token = await firstLine(
      spawn(binaryPath(), ["token", "--hub=demo", `--endpoint=${endpoint}`], {
        env,
      }),
    );
    const socket = await open(token, JSON_PROTOCOL);
    await until(() => socket.frames.length === 1);
    const body = JSON.stringify({
      connectionId: JSON.parse(socket.frames[0]).connectionId,
    });
    for (const route of ["faults/cut", "faults/lose-next-ack", "restart"]) {
      const headers = { "content-type": "application/json", origin: endpoint };
      assert.equal(
        (
          await fetch(`${endpoint}/demo/${route}`, {
            method: "POST",
            headers,
            body,
          })
        ).status,
        404,
      );
    }
    socket.send('{"type":"ping"}');
    await until(() => socket.frames.length === 2);
  }
});

test("an existing binary is used for the gateway and its tokens", async (t) => {
  const folder = mkdtempSync(path.join(os.tmpdir(), "ow-"));
  t.after(() => rmSync(folder, { recursive: true }));
  t.after(() => delete process.env.ONCEWIRE_BINARY);
  const binary = path.join(folder, "wrapper");
  writeFileSync(
    binary,
    `#!/bin/sh\necho "$1" >> "$0.calls"\nexec "${binaryPath()}" "$@"\n`,
    { mode: 0o755 },
  );
  for (const [variable, options] of [
    ["missing", { binary }],
    [path.relative(".", binary), {}],
  ]) {
    process.env.ONCEWIRE_BINARY = variable;
    const gateway = await startGateway({}, options);
    gateway.clientUrl();
    await gateway.stop();
  }
  assert.equal(
    readFileSync(`${binary}.calls`, "utf8"),
    "fixture\ntoken\nfixture\ntoken\n",
  );

  await assert.rejects(startGateway({}, { binary: `${binary}.missing` }), {
    name: "GatewayError",
    message: /wrapper\.missing: ENOENT/,
  });
  await assert.rejects(startGateway({}, { binary: "/bin/echo" }), {
    name: "GatewayError",
    message: /does not answer as oncewire/,
  });
  await assert.rejects(startGateway({}, { binray: binary }), TypeError);
});

test("a gateway has the defaults of serve, so its groups have no history and no presence", async (t) => {
  const gateway = await startGateway();
  t.after(() => stopAndCheck(t, gateway));
  const { search } = new URL(gateway.clientUrl());
  const read = async (group, query) =>
    (
      await fetch(
        `${gateway.endpoint}/client/hubs/chat/groups/${group}/events${search}${query}`,
      )
    ).text();
  assert.match(await read("lobby", "&rewind=1"), /keeps no history/);
  assert.match(await read("lobby!presence", ""), /no presence rule/);
});
