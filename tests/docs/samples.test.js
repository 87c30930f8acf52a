/**
 * The code of the README and of docs/, cut out of its page and pasted into an empty folder, and what `dev` prints to try first.
 */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { once } from "node:events";
import { copyFile, mkdir, readFile, rm, symlink } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { WebPubSubServiceClient } from "@azure/web-pubsub";

import { Worker } from "../operations/support/subscriptions.js";
import { keysFetched } from "../support/js/bearer.js";
import { Client, clientUrl } from "../support/js/client.js";
import { IS_FULL_SIZE } from "../support/js/deployment.js";
import { assertRefusesForgeries } from "../support/js/forged_events.js";
import { ACCESS_KEY, Gateway } from "../support/js/gateway.js";
import { Issuer } from "../support/js/issuer.js";
import { JsonClient } from "../support/js/json_client.js";
import { publishMalformed } from "../support/js/malformed.js";
import { page, pages } from "../support/js/pages.js";
import { python, repositoryFile } from "../support/js/processes.js";
import { DOWN, ProxyProcess, UP } from "../support/js/proxy.js";
import { freePort } from "../support/js/ports.js";
import { dev, KEY_OF_DEV, Reader } from "../support/js/reader.js";
import { serviceOf } from "../support/js/service.js";
import { sleep, until, within } from "../support/js/waiting.js";

const LINES = Array.from({ length: 40 }, (_, number) => `line ${number}`);

const README = page("README.md");
const JAVASCRIPT = page("docs/clients/azure-javascript.md");
const PYTHON = page("docs/clients/azure-python.md");
const PROTOCOLS = page("docs/reference/protocol.md");
const REST = page("docs/reference/rest.md");
const EXACTLY_ONCE = page("docs/guides/exactly-once.md");
const HANDLERS = page("docs/guides/event-handlers.md");
const DEPLOY = page("docs/operations/deploy.md");
const TLS = page("docs/operations/tls.md");

/** Sets up a reader who has installed the SDKs and pasted the clients and servers of both languages. */
async function withPrograms(t) {
  const reader = await Reader.start(t);
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  await reader.run(PYTHON.block("sh", "pip install")).done();
  await reader.paste(
    "client.mjs",
    JAVASCRIPT.block("js", "new WebPubSubClient"),
  );
  await reader.paste(
    "server.mjs",
    JAVASCRIPT.block("js", "new WebPubSubServiceClient"),
  );
  await reader.paste("client.py", PYTHON.block("python", "WebPubSubClient("));
  await reader.paste(
    "server.py",
    PYTHON.block("python", "WebPubSubServiceClient"),
  );
  return reader;
}

/** Sets up a reader of the guides, who runs `dev` and has installed our clients and version 1.1 of the official one. */
async function withOurClients(t, toml) {
  const reader = await Reader.start(t);
  const modules = path.join(reader.folder, "node_modules");
  await mkdir(path.join(modules, "@azure"), { recursive: true });
  await symlink(
    repositoryFile("clients/typescript"),
    path.join(modules, "oncewire-client"),
  );
  await symlink(
    repositoryFile("tests/support/js/node_modules/web-pubsub-client-1.1"),
    path.join(modules, "@azure/web-pubsub-client"),
  );
  await reader.command(
    "python",
    `PYTHONPATH="${repositoryFile("clients/python")}" exec "${python()}" -u "$@"`,
  );
  if (toml) await reader.paste("oncewire.toml", toml);
  const gateway = await dev(reader, toml ? " --config oncewire.toml" : "");
  const env = {
    ONCEWIRE_CONNECT: gateway.connectionString,
    CLIENT_URL: gateway.clientUrl,
  };
  return { reader, gateway, env };
}

/** A client whose first message is acknowledged, and whose gateway is gone. */
async function withClientAlone(t, command) {
  const reader = await withPrograms(t);
  const gateway = await dev(reader);
  const client = reader.run(command);
  client.child.stdin.write("first\n");
  await client.printed(/^(\d+ )?lobby first$/);
  // The message can arrive while its publish is still being retried. The client rejects the next line only after that.
  client.child.stdin.write(`${"x".repeat(2 ** 20)}\n`);
  await until("the rejection", () => said(client).length > 0);
  gateway.stop();
  await within("its end", gateway.ended);
  return { reader, client };
}

const CLIENTS = {
  JavaScript: () => JAVASCRIPT.block("sh", "node client.mjs", "token --hub"),
  Python: () => PYTHON.block("sh", "python client.py", "token --hub"),
};

/** A client's output. Python's is sorted by the sequence id at the start of each line. */
function printed(language, { lines }) {
  if (language !== "Python") return lines;
  const parts = lines.map((line) => /^(\d+) (.*)$/.exec(line));
  return parts
    .sort(([, a], [, b]) => Number(a) - Number(b))
    .map(([, , text]) => text);
}

/** A client's own status messages, without the Python SDK's other output on standard error. */
function said({ errors }) {
  return errors.filter((line) => /^(a new session|not sent)/.test(line));
}

/** Fails unless `actual` has all properties of `expected`, at any depth. */
function assertIncludes(actual, expected) {
  for (const [name, value] of Object.entries(expected)) {
    if (typeof value === "object") assertIncludes(actual[name], value);
    else assert.equal(actual[name], value, name);
  }
}

test("the README's command starts a gateway, to which Azure's SDK sends a first message", async (t) => {
  const guide = page("docs/guides/from-azure.md");
  const reader = await Reader.start(t);
  const url = (
    await reader.run(README.block("sh", "cargo run")).printed(/^client URL: /)
  ).replace("client URL: ", "");
  await reader.paste("hello.mjs", guide.block("js", "WebPubSubClient"));
  const command = guide.block("sh", "hello.mjs").replace("<client URL>", url);
  assert.deepEqual(await reader.runPrinted(command).done(), [
    "hello from JavaScript",
  ]);
});

test("the README's client reports a gap for the direct messages of a lost session", async (t) => {
  const { reader, gateway } = await withOurClients(t);
  const hub = new WebPubSubServiceClient(gateway.connectionString, "chat", {
    allowInsecureConnection: true,
  });
  const { url } = await hub.getClientAccessToken({ userId: "ada" });
  // Stands in for the README's server. A new session has to wait for a line of input.
  const server = `
    import { once } from "node:events";
    let isAsleep = false;
    async function fetch(route) {
      if (route === "/api/hello") {
        isAsleep = true;
        return console.log("started");
      }
      if (isAsleep) await once(process.stdin, "data");
      isAsleep = false;
      return new Response("${url}");
    }
  `;
  await reader.paste("page.mjs", server + README.block("js", "OncewireClient"));
  const client = reader.run("exec node page.mjs");
  const send = (text) =>
    hub.sendToUser("ada", text, { contentType: "text/plain" });
  await client.printed(/^started$/);
  await hub.closeUserConnections("ada");
  await send("missed");
  client.child.stdin.write("wake up\n");
  await client.printed(/may have missed/);
  await send("later");
  await client.printed(/^later$/);

  assert.deepEqual(client.lines, [
    "started",
    "this client may have missed messages",
    "later",
  ]);
});

test("the README's dialogue is what a gateway says, but for the fields that it omits", async (t) => {
  const gateway = await Gateway.start(t);
  const url = await clientUrl(gateway.endpoint, { groups: ["lobby"] });
  const client = await JsonClient.connect(t, url);
  const { connectionId, reconnectionToken } = await client.connected();
  const dialogue = README.block("text", "sequenceAck")
    .replace('"C"', JSON.stringify(connectionId))
    .replace('"T"', JSON.stringify(reconnectionToken));
  let next = 0;
  for (const line of dialogue.trim().split("\n")) {
    if (line.startsWith(">")) {
      client.send(JSON.parse(line.slice(1)));
    } else if (line.startsWith("<")) {
      const frame = await until(line, () => client.frames[next]);
      assertIncludes(frame, JSON.parse(line.slice(1)));
      next += 1;
    } else {
      // The ack is lost with the socket.
      await client.lose();
      next = client.frames.length;
      await client.recover();
    }
  }
  await client.ping();
  const rest = client.frames.slice(next);
  assert.deepEqual(rest, [{ type: "pong" }]);
});

for (const [language, command] of Object.entries(CLIENTS)) {
  test(`what is typed into the ${language} client comes back once, also while the gateway is killed`, async (t) => {
    const reader = await withPrograms(t);
    const gateway = await dev(reader);
    const client = reader.run(command());
    client.child.stdin.write("first\n");
    await client.printed(/^(\d+ )?lobby first$/);
    client.child.stdin.write(LINES.map((line) => `${line}\n`).join(""));
    await client.printed(/^(\d+ )?lobby line 3$/);
    await reader.runPrinted(gateway.kill).done();
    await client.printed(/^(\d+ )?lobby line 39$/);
    for (const server of [
      JAVASCRIPT.block("sh", "node server.mjs"),
      PYTHON.block("sh", "python server.py", "Endpoint=http"),
    ]) {
      assert.match(
        (await reader.run(server).done()).join(),
        /^ws:\/\/127\.0\.0\.1:\d+\/client\/hubs\/chat\?access_token=/,
      );
    }
    await until(
      "both servers' messages",
      () => client.lines.length >= LINES.length + 3,
    );
    client.child.stdin.end();
    assert.equal(
      await within("the client's end", client.ended),
      0,
      client.errors.join("\n"),
    );
    const expected = [
      "first",
      ...LINES,
      "hello from the server",
      "hello from the server",
    ].map((text) => `lobby ${text}`);
    assert.deepEqual(printed(language, client), expected);
    assert.deepEqual(said(client), [], "all of it was one session");
  });

  test(`the ${language} client reports a new session and continues in it`, async (t) => {
    const { reader, client } = await withClientAlone(t, command());
    await rm(path.join(reader.folder, ".oncewire"), { recursive: true });
    await dev(reader);
    await until("the new session", () => said(client).length > 1);
    client.child.stdin.write("second\n");
    await client.printed(/^(\d+ )?lobby second$/);
    assert.deepEqual(said(client).slice(1), [
      "a new session: what was published while there was none is missing",
    ]);
  });

  test(`the ${language} client rejects a line that would repeatedly end its session, and sends the longest valid one`, async (t) => {
    const reader = await withPrograms(t);
    await dev(reader);
    const client = reader.run(command());
    const longest = "x".repeat(2 ** 20 - 2 ** 12 - 2);
    client.child.stdin.write(`${longest}y\n${longest}\nafter\n`);
    await client.printed(/^(\d+ )?lobby after$/);
    assert.deepEqual(said(client), [
      "not sent: 1044481 bytes of JSON, at most 1044480 can be",
    ]);
    assert.deepEqual(printed(language, client), [
      `lobby ${longest}`,
      "lobby after",
    ]);
  });

  test(`the ${language} client exits at the end of its input, even while the gateway is down`, async (t) => {
    const { client } = await withClientAlone(t, command());
    client.child.stdin.end();
    assert.equal(
      await within("the client's end", client.ended),
      0,
      client.errors.join("\n"),
    );
  });
}

test("the Python client outlasts an outage in which the SDK gives up", async (t) => {
  let command = CLIENTS.Python();
  if (!IS_FULL_SIZE) {
    // This skips the 30 s in which the SDK tries to resume.
    const program = `from azure.messaging.webpubsubclient import _client
_client._RECOVERY_TIMEOUT = 0
import client`;
    command = command.replace("client.py", `-c '${program}'`);
  }
  const { reader, client } = await withClientAlone(t, command);
  client.child.stdin.write("during\n");
  // By default, the SDK gives up 6 s after its last attempt to resume.
  await sleep(IS_FULL_SIZE ? 60_000 : 8_000);
  await dev(reader);
  await client.printed(/^\d+ lobby during$/);
});

if (IS_FULL_SIZE) {
  test("the Python client is replaced when the SDK stops trying without a word", async (t) => {
    const { reader, client } = await withClientAlone(t, CLIENTS.Python());
    // A handshake without an answer has the same effect as the third race in the guide.
    const mute = http.createServer().listen(reader.port, "127.0.0.1");
    const [, socket] = await within("an attempt", once(mute, "upgrade"));
    t.after(() => socket.destroy());
    socket.on("error", () => {});
    mute.close();
    client.child.stdin.write("during\n");
    await dev(reader);
    await client.printed(/^\d+ lobby during$/);
  });
}

test("calls of the JavaScript guide's publish() that overlap keep their order over dropped sockets", async (t) => {
  const reader = await Reader.start(t);
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  const program = JAVASCRIPT.block("js", "new WebPubSubClient");
  assert.ok(program.includes("await publish("));
  await reader.paste(
    "client.mjs",
    program.replace("await publish(", "publish("),
  );
  const proxy = await ProxyProcess.start(t).open(await Gateway.start(t));
  const client = reader.run(
    `node client.mjs "${await clientUrl(proxy.endpoint)}"`,
  );
  client.child.stdin.write("first\n");
  await client.printed(/^lobby first$/);
  const lines = Array.from({ length: 100 }, (_, number) => `line ${number}`);
  for (const [number, line] of lines.entries()) {
    if (number % 40 === 10) await proxy.faultAfter(UP, 1, "cut_rst");
    client.child.stdin.write(`${line}\n`);
    await sleep(5);
  }
  await until("all lines", () => client.lines.length > lines.length);
  assert.deepEqual(
    client.lines,
    ["first", ...lines].map((text) => `lobby ${text}`),
  );
});

test("the commands that dev prints survive a gateway kill without loss or duplicates", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const listener = reader.runPrinted(await gateway.printed(/ listen lobby/));
  await until("the join", () => listener.errors.includes("listening to lobby"));
  reader.runPrinted(await gateway.printed(/ send lobby/));
  await listener.printed(/^2$/);
  await reader.runPrinted(gateway.kill).done();
  await gateway.printed(/^gateway restarted/);
  await listener.printed(new RegExp(`^${listener.lines.length + 3}$`));
  assert.deepEqual(
    listener.lines,
    listener.lines.map((_, index) => String(index + 1)),
  );
});

test("the guide to the command line", async (t) => {
  const reader = await Reader.start(t);
  const guide = page("docs/guides/command-line.md");
  await dev(reader);
  const listener = reader.run(guide.block("sh", "oncewire listen"));
  await until("the join", () => listener.errors.includes("listening to lobby"));
  await reader.run(guide.block("sh", "--type json")).done();
  await reader.run(guide.block("sh", "ONCEWIRE_CONNECT")).done();
  await listener.printed(/^hello again$/);
  assert.deepEqual(listener.lines, [
    "hello",
    '{"temperature":21}',
    "1",
    "2",
    "3",
    "hello again",
  ]);
  await reader.run(guide.block("sh", "oncewire revoke")).done();
  await reader
    .run(guide.block("sh", "oncewire man"), { env: { HOME: reader.home } })
    .done();
});

test("the key given to serve stays the same across restarts", async (t) => {
  const reader = await Reader.start(t);
  const random =
    'console.log(require("node:crypto").randomBytes(48).toString("base64"))';
  await reader.substitute(
    "openssl",
    `exec "${process.execPath}" -e '${random}'`,
  );
  const keys = new Set();
  for (const start of [1, 2]) {
    const serving = reader.run(
      DEPLOY.block("sh", "oncewire serve", "oncewire.key"),
    );
    assert.match(
      await serving.printed(/^(connection string|ready): /),
      /https:\/\/chat\.example\.com/,
      `start ${start}`,
    );
    keys.add(await readFile(path.join(reader.folder, "oncewire.key"), "utf8"));
    serving.stop();
    await within("its end", serving.ended);
  }
  assert.equal(keys.size, 1);
  const [url] = await reader
    .run(DEPLOY.block("sh", "oncewire token --endpoint"))
    .done();
  assert.match(
    url,
    /^wss:\/\/chat\.example\.com\/client\/hubs\/chat\?access_token=/,
  );
});

test("a raw client publishes its input", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "webpubsub_mode"));
  client.child.stdin.write("hello\n");
  await client.printed(/^hello$/);
  const service = new WebPubSubServiceClient(gateway.connectionString, "chat", {
    allowInsecureConnection: true,
  });
  await service
    .group("lobby")
    .sendToAll("of the server", { contentType: "text/plain" });
  await client.printed(/^of the server$/);
});

test("the sample frames get the documented responses", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "--protocol"));
  // An indented line continues a frame.
  const lines = (...words) =>
    words.flatMap((word) =>
      PROTOCOLS.block("json", word).replace(/\n +/g, "").trim().split("\n"),
    );
  const hasId = (line) => /ackId|invocationId/.test(line);
  for (const frame of lines("joinGroup", "transaction")) {
    const acks = () => client.lines.filter(hasId).length;
    const before = acks();
    client.child.stdin.write(`${frame}\n`);
    if (hasId(frame)) await until(`the ack of ${frame}`, () => acks() > before);
  }
  const varying = [
    "connectionId",
    "reconnectionToken",
    "message",
    "position",
    "revision",
  ];
  const general = (line) =>
    JSON.parse(line, (key, value) =>
      varying.includes(key) ? typeof value : value,
    );
  const responses = lines("connected", "invokeResponse");
  assert.deepEqual(client.lines.map(general), responses.map(general));
});

test("with dev --retry-guard, a lost ack of the default client is published once", async (t) => {
  const reader = await Reader.start(t);
  await reader
    .run(EXACTLY_ONCE.block("sh", "--retry-guard"))
    .printed(/^client URL: /);
  const proxy = await ProxyProcess.start(t).open({
    address: `127.0.0.1:${reader.port}`,
  });
  const client = await Client.connect(t, proxy, { token: { key: KEY_OF_DEV } });
  await proxy.faultAfter(DOWN, 1, "cut_rst");
  assert.deepEqual(await client.send("lobby", "hello"), {
    ackId: 2,
    isDuplicated: true,
  });
});

test("the samples for exactly-once publishing do what the page says", async (t) => {
  const handler = http.createServer((_, response) => {
    response
      .writeHead(200, {
        "webhook-allowed-origin": "*",
        "content-type": "text/plain",
      })
      .end("receipt 1");
  });
  await once(handler.listen(0, "127.0.0.1"), "listening");
  t.after(() => handler.close());
  const toml = `[[hubs."chat".event_handlers]]
    url_template = "http://127.0.0.1:${handler.address().port}/"
    user_event_pattern = "checkout"`;
  const { reader, env } = await withOurClients(t, toml);
  const files = {
    "orders.py": "hub.publish",
    "invoice.py": "transaction",
    "fence.py": ":fence",
  };
  for (const [name, word] of Object.entries(files))
    await reader.paste(name, EXACTLY_ONCE.block("python", word));
  await reader.paste("checkout.mjs", EXACTLY_ONCE.block("js"));
  const run = (commands) => reader.run(commands, { env }).done();
  const token = { key: KEY_OF_DEV, groups: ["invoices", "mail"] };
  const member = await Client.connect(
    t,
    { endpoint: `http://127.0.0.1:${reader.port}` },
    { token },
  );

  for (const outcome of ["published", "duplicate"])
    assert.deepEqual(await run("python orders.py"), Array(3).fill(outcome));
  assert.deepEqual(await run("node checkout.mjs"), ["receipt 1"]);
  await run("python invoice.py; python invoice.py");
  const fenced = reader.run(EXACTLY_ONCE.block("sh", "fence.py"), { env });
  assert.equal(await within("the refusal", fenced.ended), 1);
  assert.match(fenced.errors.join("\n"), /Stale/);
  await run("oncewire send invoices last");
  assert.deepEqual(await member.received("invoices", 3), [
    "invoice for order 1",
    "total: 12",
    "last",
  ]);
  assert.deepEqual(await member.received("mail", 1), ["thanks for order 1"]);
});

test("the samples for durable subscriptions do what the page says", async (t) => {
  const [{ reader }, guide] = [
    await withOurClients(t),
    page("docs/guides/subscriptions.md"),
  ];
  await reader.paste("worker.py", guide.block("python", "resize"));
  await reader.run(guide.block("sh", "create resize")).done();
  const worker = reader.run(guide.block("sh", "worker.py"));
  await until("the dead letter", async () =>
    (await reader.run("oncewire subscription show resize --json").done()).some(
      (line) => /"dead": ?1/.test(line),
    ),
  );
  assert.deepEqual(worker.lines, guide.block("text").trim().split("\n"));
  const replay = await reader
    .run(guide.block("sh", "subscription replay"))
    .done();
  assert.match(replay.at(-2), /not an image +jobs.images +"notes.txt"/);
  assert.equal(replay.at(-1), "replayed dead letters: 1");
  await until("two new attempts", () => worker.lines.length === 5);
  assert.deepEqual(worker.lines.slice(3), worker.lines.slice(1, 3));
  assert.deepEqual(
    await reader.run("oncewire listen thumbnails --rewind 10 --count 1").done(),
    ["small-cat.png"],
  );
});

test("the samples for ordered, delayed and rate-limited jobs do what the page says", async (t) => {
  const [{ reader, env }, guide] = [
    await withOurClients(t),
    page("docs/guides/subscriptions.md"),
  ];
  const show = async (name) =>
    JSON.parse(
      await reader.run(`oncewire subscription show ${name} --json`).done(),
    );
  const timing = page("docs/guides/job-timing.md");
  await reader.run(timing.block("sh", "create summarize")).done();
  assert.equal((await show("summarize")).deliveriesPerSecond, 9);
  await reader.run(timing.block("sh", "create unpaid")).done();
  await reader.paste("events.py", guide.block("python", "ordered"));
  const worker = reader.run("python events.py", { env });
  // Two threads that print at once can share a line.
  const eventsOf = (order) =>
    worker.lines
      .join()
      .match(new RegExp(`(?<=order.${order} )(placed|paid|shipped)`, "g"));
  for (const order of [1, 2]) {
    await until("an order's events", () => eventsOf(order)?.length === 3);
    assert.deepEqual(eventsOf(order), ["placed", "paid", "shipped"]);
  }
  assert.equal((await show("events")).ordered, true);
  const { delaySeconds, waiting } = await show("unpaid");
  assert.deepEqual([delaySeconds, waiting], [900, 6]);
});

test("two replicas of the sample for a repeated job queue each tick once", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/guides/job-timing.md");
  await reader.paste("ticks.py", guide.block("python", "PERIOD_SECONDS"));
  const replicas = [1, 2].map(() => reader.run("python ticks.py", { env }));
  const duplicates = () =>
    replicas
      .flatMap(({ lines }) => lines)
      .filter((line) => line.endsWith("duplicate"));
  await until("two ticks from both replicas", () => duplicates().length >= 2);
  const shared = duplicates().map((line) => parseInt(line));
  const waiting = await reader
    .run("oncewire subscription messages cleanup --state waiting")
    .done();
  for (const tick of shared) {
    const jobs = waiting.filter((line) => line.includes(`${tick}}`));
    assert.equal(jobs.length, 1, waiting.join("\n"));
  }
});

test("the sample for a repeated job outlasts an outage that its publish does not", async (t) => {
  const { reader, gateway, env } = await withOurClients(t);
  const sample = page("docs/guides/job-timing.md")
    .block("python", "PERIOD_SECONDS")
    .replace(
      "while True:",
      'hub = Hub("chat", retry_seconds=0)\nprint("ready")\n$&',
    );
  await reader.paste("ticks.py", sample);
  const ticks = reader.run("python ticks.py", { env });
  await ticks.printed(/^ready$/);
  gateway.stop();
  await within("its end", gateway.ended);
  await ticks.printed(/^\d+ failed/);
  ticks.lines.length = 0;
  await dev(reader);
  await ticks.printed(/^\d+ queued$/);
});

test("the sample's trace continues in its worker", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/operations/traces.md");
  // A web framework's instrumentation does this for a request with these headers.
  const request = `from opentelemetry import context, propagate
context.attach(propagate.extract({
    "traceparent": "00-${"1".repeat(32)}-${"2".repeat(16)}-01",
    "tracestate": "a=1,b=2",
    "baggage": "a=1,b=2",
}))
`;
  await reader.paste("shop.py", request + guide.block("python"));
  const shop = reader.run("python shop.py", { env });
  await shop.printed(/^worker/);
  assert.match(shop.lines.join(), /^publisher (?!0{32})(\w{32}),worker \1$/);
});

test("the samples for history do what the page says", async (t) => {
  const [{ reader, env }, guide] = [
    await withOurClients(t),
    page("docs/guides/history.md"),
  ];
  await reader.paste("ours.mjs", guide.block("js", "OncewireClient"));
  await reader.paste("official.mjs", guide.block("js", "WebPubSubClient"));
  await reader.paste("scroll.py", guide.block("python"));
  const [url] = await reader
    .run(`${guide.block("sh")}echo "$CLIENT_URL"`)
    .done();
  const pairs = await reader.run("python scroll.py", { env }).done();
  assert.deepEqual(
    pairs.filter((line) => line !== "[]"),
    ["['4', '5']", "['2', '3']", "['1']"],
  );

  const late = ["ours", "official"].map((name) =>
    reader.run(`node ${name}.mjs`, { env: { CLIENT_URL: url } }),
  );
  for (const client of late) await client.printed(/^5$/);
  await reader.run("oncewire send lobby live").done();
  for (const client of late) {
    await client.printed(/^live$/);
    assert.deepEqual(client.lines, ["3", "4", "5", "live"]);
  }
});

test("the sample pages get one whole answer from a job whose worker is killed, and see a stop", async (t) => {
  const [{ reader }, guide] = [
    await withOurClients(t),
    page("docs/guides/streams.md"),
  ];
  const files = {
    "model.py": "def words",
    "stop.py": "cancel_stream",
    "worker.py": "job.stream",
  };
  for (const [name, word] of Object.entries(files))
    await reader.paste(name, guide.block("python", word));
  await reader.paste("page.mjs", guide.block("js", "OncewireClient"));
  await reader.paste("official.mjs", guide.block("js", "onGroupStream"));
  const run = (commands) => reader.run(guide.block("sh") + commands);
  const answer = Array.from(
    { length: 500 },
    (_, index) => `word${index + 1} `,
  ).join("");

  // These two writers stop after one part, so that their streams stay open however slow the machine is.
  await reader.paste(
    "stuck.py",
    `import sys, threading, model, runpy
def words():
    yield "half "
    threading.Event().wait()
model.words = words
if sys.argv[1] == "worker":
    runpy.run_path("worker.py")
model.Hub("chat").stream("answers", words(), stream_id="second")
`,
  );
  await run("python model.py first").done();
  const [ours, official] = [run("node page.mjs"), run("node official.mjs")];
  await ours.printed(
    new RegExp(`^first: ${answer.length} characters, complete$`),
  );
  await official.printed(/\(complete\)$/);

  run("python stuck.py writer");
  await ours.printed(/^second: 5 characters, open$/);
  assert.deepEqual(await run("python stop.py").done(), ["True"]);
  await ours.printed(/^second: 5 characters, Cancelled$/);

  await run(
    "oncewire subscription create answers --group questions; oncewire send questions third",
  ).done();
  const killed = run("exec python stuck.py worker");
  await ours.printed(/^third: 5 characters, open$/);
  killed.child.kill("SIGKILL");
  run("python worker.py");
  await ours.printed(
    new RegExp(`^third: ${answer.length} characters, complete$`),
  );
  await until("four ends", () => official.lines.length === 4);
  assert.deepEqual(official.lines, [
    `${answer}(complete)`,
    "half (Cancelled)",
    "half (Stale)",
    `${answer}(complete)`,
  ]);
});

test("curl takes a message through a subscription", async (t) => {
  const reader = await Reader.start(t);
  const request = `const [method, url, header, body] = process.argv.slice(1);
    const headers = [header.split(": "), ["content-type", "application/json"]];
    fetch(url, { method, headers, body: body || undefined }).then((response) => response.text()).then(console.log);`;
  await reader.substitute(
    "curl",
    `exec "${process.execPath}" -e '${request}' "$5" "$6" "$8" "\${12}"`,
  );
  await dev(reader);
  const lines = await reader
    .run(REST.block("sh", "api()") + REST.block("sh", "api PUT"))
    .done();
  assert.equal(JSON.parse(lines.at(-1)).completed, 1, lines.join("\n"));
});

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
  for (const file of ["cert.pem", "key.pem"])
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

test("a request with the two repeatability headers is executed once", async (t) => {
  const gateway = await Gateway.start(t);
  const lines = REST.block("http", "Repeatability-Request-ID")
    .trim()
    .split("\n");
  const customHeaders = Object.fromEntries(
    lines.map((line) => line.split(": ")),
  );
  assert.equal(
    new Date(customHeaders["Repeatability-First-Sent"]).toUTCString(),
    customHeaders["Repeatability-First-Sent"],
  );
  const statuses = [];
  const onResponse = ({ status, headers }) =>
    statuses.push(`${status} ${headers.get("repeatability-result")}`);
  const send = () =>
    serviceOf(gateway).sendToAll("x", {
      contentType: "text/plain",
      requestOptions: { customHeaders },
      onResponse,
    });
  // The page's time has passed.
  await assert.rejects(send(), { statusCode: 412 });
  customHeaders["Repeatability-First-Sent"] = new Date().toUTCString();
  await send();
  await send();
  assert.deepEqual(statuses.slice(-2), ["202 accepted", "202 accepted"]);
});

test("the presence guide's client lists the members, also after the gateway is killed", async (t) => {
  const [{ reader, gateway, env }, guide] = [
    await withOurClients(t),
    page("docs/guides/presence.md"),
  ];
  await reader.paste("who.mjs", guide.block("js", "here:"));
  await reader.paste("typing.mjs", guide.block("js", "setMetadata"));
  const commands = guide.block("sh", "node who.mjs");
  const start = (name) => reader.run(commands.replace("Ada", name));
  const clients = [start("Ada"), start("Bob")];
  const typist = reader.run(commands.replace("who.mjs Ada", "typing.mjs"));
  for (const client of clients) await client.printed(/^here: Ada, Bob$/);
  await typist.printed(/^typing: Ada$/);
  await until("the end of typing", () => {
    return typist.lines.at(-1) === "typing: nobody";
  });
  await reader.paste("online.py", guide.block("python"));
  await until("both to be online", async () => {
    const [line] = await reader.run("python online.py", { env }).done();
    return line === "online: Ada, Bob";
  });
  await reader.runPrinted(gateway.kill).done();
  await until("the restart", () =>
    fetch(`http://127.0.0.1:${reader.port}/api/health`).then(
      ({ ok }) => ok,
      () => false,
    ),
  );
  for (const client of [start("Cy"), ...clients])
    await client.printed(/^here: Ada, Bob, Cy$/);
});

test("the presence guide's handler gets joined and left, but only from the gateway", async (t) => {
  const [reader, guide] = [
    await Reader.start(t),
    page("docs/guides/presence.md"),
  ];
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  const program = guide
    .block("js", "onGroupJoined")
    .replace("@azure/web-pubsub-express", "web-pubsub-express-1.1");
  await reader.paste("handler.mjs", program.replace("3000", reader.port));
  await reader.paste(
    "require-token.mjs",
    HANDLERS.block("js", "timingSafeEqual"),
  );
  const withoutToken = reader.run("unset HOOK_TOKEN; node handler.mjs");
  assert.equal(await within("its end", withoutToken.ended), 1);
  assert.match(withoutToken.errors.join(), /bearer_token is not set/);

  const env = { HOOK_TOKEN: "the-token-of-this-test" };
  const handler = reader.run("node handler.mjs", { env });
  await handler.printed(/^listening$/);
  await assertRefusesForgeries(
    `http://127.0.0.1:${reader.port}/api/webpubsub/hubs/chat/`,
    env.HOOK_TOKEN,
  );
  const gateway = await Gateway.start(t, {
    env,
    toml: guide
      .block("toml", "group_presence_events")
      .replace("3000", reader.port),
  });
  const client = await Client.connect(t, gateway, {
    token: { userId: "ada", groups: ["lobby", "room.7"] },
  });
  await client.leave("room.7");
  await handler.printed(/left/);
  assert.deepEqual(handler.lines, [
    "listening",
    "ada joined room.7",
    "ada left room.7",
  ]);
});

test("the webhook for disconnects is called for each session", async (t) => {
  const reader = await Reader.start(t);
  await reader.run("npm install express @azure/web-pubsub-express").done();
  await reader.paste(
    "handler.mjs",
    HANDLERS.block("js", "onDisconnected").replace("3000", reader.port),
  );
  await reader.paste(
    "require-token.mjs",
    HANDLERS.block("js", "timingSafeEqual"),
  );
  const env = { HOOK_TOKEN: "the-token-of-this-test" };
  const handler = reader.run("node handler.mjs", { env });
  await handler.printed(/^listening$/);
  const gateway = await Gateway.start(t, {
    env,
    toml: HANDLERS.block("toml", "HOOK_TOKEN").replace(
      "https://app.example.com",
      `http://127.0.0.1:${reader.port}`,
    ),
  });
  const url = await clientUrl(gateway.endpoint, { userId: "ada" });
  for (const lines of [3, 5]) {
    const tab = await JsonClient.connect(t, url);
    await until("the connect", () => handler.lines.length === lines - 1);
    tab.socket.close(1000);
    await until("the disconnect", () => handler.lines.length === lines);
  }
  const visit = ["ada has connected", "ada has disconnected"];
  assert.deepEqual(handler.lines, ["listening", ...visit, ...visit]);
});

test("the guide to event handlers shows the example's check of the token", async () => {
  const file = repositoryFile("web-demo/event-handler/require-token.mjs");
  assert.equal(
    HANDLERS.block("js", "timingSafeEqual"),
    await readFile(file, "utf8"),
  );
});

test("each handler in the pages is behind the check of the token", () => {
  const blocks = pages.flatMap((one) => one.blocks.map(({ text }) => text));
  const handlers = blocks.filter((text) => text.includes("getMiddleware()"));
  assert.ok(handlers.length > 0);
  for (const text of handlers)
    assert.match(text, /requireToken\(.*\), \w+\.getMiddleware\(\)/);
  // Azure Functions checks the key in `code` instead.
  const settings = blocks.filter((text) => /^url_template = /m.test(text));
  for (const text of settings)
    assert.match(text, /^bearer_token = |\?code=\{env:FUNCTIONS_KEY\}/m);
});

test("the samples for the TypeScript client do what the guide says", async (t) => {
  const [reader, guide] = [
    await Reader.start(t),
    page("docs/clients/oncewire-typescript.md"),
  ];
  await reader.run(guide.block("sh", "npm install")).done();
  const samples = {
    hello: "lobby",
    worker: "client.work(",
    tour: "room.streams()",
  };
  for (const [name, word] of Object.entries(samples))
    await reader.paste(`${name}.mjs`, guide.block("js", word));
  const inDepth = page("docs/clients/oncewire-typescript-in-depth.md");
  for (const name of ["producer", "consumer"])
    await reader.paste(`${name}.mjs`, inDepth.block("js", `${name}-session`));
  await dev(
    reader,
    guide.block("sh", "oncewire dev").replace("oncewire dev", "").trimEnd(),
  );
  const run = (commands) =>
    reader.run(guide.block("sh", "export CLIENT_URL") + commands);
  const start = (name) => run(`exec node ${name}.mjs`);
  assert.deepEqual(await start("hello").done(), ["ada: hello"]);
  const inProtobuf = guide
    .block("js", samples.hello)
    .replace(/(?=getUrl:)/, 'protocol: "protobuf", ');
  assert.match(inProtobuf, /protobuf/);
  await reader.paste("hello.mjs", inProtobuf);
  assert.deepEqual(await start("hello").done(), ["ada: hello"]);

  await reader.paste("status.mjs", inDepth.block("js", 'on("status"'));
  const states = await start("status").done();
  assert.deepEqual(states, ["connecting", "connected", "closed"]);

  const consumer = start("consumer");
  await consumer.printed(/^waiting for orders$/);
  const producer = start("producer");
  await consumer.printed(/^1 orders/);
  for (const { child } of [producer, consumer]) child.kill("SIGKILL");
  await Promise.all([producer.ended, consumer.ended]);
  const restarted = start("consumer");
  await start("producer").done();
  await restarted.printed(/^waiting for orders$/);
  const totals = async () =>
    JSON.parse(await readFile(path.join(reader.folder, "totals.json"), "utf8"));
  await until(
    "all orders",
    async () => (await totals()).orders >= 1_000,
    600_000,
  );
  assert.equal((await totals()).sum, 500_500);

  const tour = start("tour");
  for (const line of [/^here: Ada$/, /^complete/]) await tour.printed(line);
  assert.deepEqual(
    tour.lines.filter((line) => !line.startsWith("here")),
    ["open: one ", "open: one two", "complete: one two"],
  );

  await run(guide.block("sh", "subscription create")).done();
  await start("worker").printed(/^attempt 1: water the plants$/);
});

test("the guide's consumer skips malformed orders", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/clients/oncewire-typescript-in-depth.md");
  await reader.paste("consumer.mjs", guide.block("js", "consumer-session"));
  const consumer = reader.run("exec node consumer.mjs", { env });
  await consumer.printed(/^waiting for orders$/);
  await publishMalformed(t, env.CLIENT_URL, "orders", { order: 1 });
  const publisher = await JsonClient.connect(t, env.CLIENT_URL);
  const order = { dataType: "json", data: { order: 7 } };
  publisher.send({ type: "sendToGroup", group: "orders", ...order });
  assert.equal(await consumer.printed(/ orders, /), "1 orders, sum 7");
});

for (const [outcome, kept] of [
  ["gets every order", 2_000],
  ["is told of a gap", 10],
]) {
  test(`after a lost session, the guide's consumer ${outcome} if history keeps ${kept}`, async (t) => {
    const { reader, env } = await withOurClients(
      t,
      `[[hubs."chat".history]]\ngroups = "orders"\nmessages_max = ${kept}`,
    );
    const guide = page("docs/clients/oncewire-typescript-in-depth.md");
    for (const name of ["producer", "consumer"])
      await reader.paste(`${name}.mjs`, guide.block("js", `${name}-session`));
    const start = (name) => reader.run(`exec node ${name}.mjs`, { env });
    const service = new WebPubSubServiceClient(env.ONCEWIRE_CONNECT, "chat", {
      allowInsecureConnection: true,
    });

    const consumer = start("consumer");
    await consumer.printed(/^waiting for orders$/);
    const producer = start("producer");
    await consumer.printed(/^1 orders/);
    for (const { child } of [producer, consumer]) child.kill("SIGKILL");
    await Promise.all([producer.ended, consumer.ended]);
    await service.closeAllConnections();

    await start("producer").done();
    const restarted = start("consumer");
    const gap = "some orders may be missing";
    const last = await restarted.printed(new RegExp(`^(1000 orders|${gap})`));
    assert.equal(last, kept < 1_000 ? gap : "1000 orders, sum 500500");
  });
}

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

test("the documented repository commands exist", async () => {
  const { stdout } = await promisify(execFile)(
    repositoryFile(README.block("sh", "tests/run").trim()),
    ["--list"],
  );
  assert.match(stdout, /^sdk-js$/m);
  // events_example.test.js runs what these two run, on ports that are free.
  assert.equal(
    HANDLERS.block("sh", "event-handler/oncewire.toml"),
    "oncewire serve --config web-demo/event-handler/oncewire.toml\n",
  );
  assert.equal(
    HANDLERS.block("sh", "npm ci"),
    "cd web-demo/event-handler && npm ci && npm start\n",
  );
  const example = JSON.parse(
    await readFile(
      repositoryFile("web-demo/event-handler/package.json"),
      "utf8",
    ),
  );
  assert.deepEqual(example.scripts, {
    start: "node server.js",
    chat: "node client.js",
  });
});

test("the commands of the Rust guide give a client URL and a subscription with a task", async (t) => {
  const guide = page("docs/clients/oncewire-rust.md");
  const reader = await Reader.start(t);
  await dev(reader);
  const url = reader.run(
    `${guide.block("sh", "CLIENT_URL")}echo "$CLIENT_URL"`,
  );
  await url.printed(/^ws:.*access_token=/);
  await reader.run(guide.block("sh", "subscription create")).done();
  // tests/client/guide.rs runs the programs.
  for (const { language, text } of guide.blocks)
    if (language === "rust") guide.block("rust", text);
});

test("the guide to the outbox shows the command and the code of its example", async () => {
  const guide = page("docs/guides/postgres-outbox.md");
  // The step `outbox` of tests/run runs both.
  assert.equal(guide.block("sh"), "examples/postgres-outbox/run\n");
  const demo = await readFile(
    repositoryFile("examples/postgres-outbox/demo.py"),
    "utf8",
  );
  assert.ok(demo.replace(/^ {4}/gm, "").includes(guide.block("python")));
});

test("every code block is tested; docs/architecture/testing.md has the rules", () => {
  // backups.test.js, hubs.test.js, dotnet/, generated/, tests/packages and tests/browser check the same for their pages.
  const elsewhere = [
    page("docs/clients/oncewire-python.md"),
    page("docs/clients/oncewire-python-devices.md"),
    page("docs/tutorials/job-queue.md"),
    page("docs/tutorials/devices.md"),
    page("docs/clients/azure-dotnet.md"),
    page("docs/clients/azure-go.md"),
    page("docs/clients/azure-java.md"),
    page("docs/tutorials/testing.md"),
    page("docs/guides/sse.md"),
    page("docs/guides/live-data.md"),
    page("docs/tutorials/chat-room.md"),
    page("docs/tutorials/notifications.md"),
    page("docs/tutorials/plain-page.md"),
    page("docs/clients/oncewire-react.md"),
    page("docs/clients/oncewire-server.md"),
    page("docs/basics/quickstart.md"),
    page("docs/basics/send-messages.md"),
    page("docs/guides/hub-per-customer.md"),
    page("docs/basics/authentication.md"),
    page("docs/operations/backups.md"),
    page("docs/operations/to-cluster.md"),
  ];
  // tests/browser/test/readme.test.js runs these two.
  README.block("js", "express");
  README.block("js", "OncewireClient");
  // tests/operations/test/certbot.test.js runs this one.
  TLS.block("sh", "certbot");
  elsewhere.push(page("docs/tutorials/ai-chat.md"));
  elsewhere.push(page("docs/tutorials/order-tracking.md"));
  assert.deepEqual(
    pages
      .filter((one) => !elsewhere.includes(one))
      .flatMap((one) => one.leftOut()),
    [],
  );
});
