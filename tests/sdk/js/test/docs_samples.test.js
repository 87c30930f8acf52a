/**
 * The code of the README and of docs/, cut out of its page and pasted into an empty folder, and what `dev` prints to try first.
 */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { copyFile, mkdir, readFile, rm } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { WebPubSubServiceClient } from "@azure/web-pubsub";

import { Worker } from "../../../operations/support/subscriptions.js";
import { keysFetched } from "../support/bearer.js";
import { Client, clientUrl } from "../support/client.js";
import { ACCESS_KEY, Gateway } from "../support/gateway.js";
import { Issuer } from "../support/issuer.js";
import { page, pages } from "../support/pages.js";
import { repositoryFile } from "../support/processes.js";
import { CUTS, DOWN, ProxyProcess, UP } from "../support/proxy.js";
import { freePort } from "../support/ports.js";
import { dev, KEY_OF_DEV, Reader } from "../support/reader.js";
import { serviceOf } from "../support/service.js";
import { sleep, until, within } from "../support/waiting.js";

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
  await reader.paste("client.mjs", JAVASCRIPT.block("js", "new WebPubSubClient"));
  await reader.paste("server.mjs", JAVASCRIPT.block("js", "new WebPubSubServiceClient"));
  await reader.paste("client.py", PYTHON.block("python", "WebPubSubClient("));
  await reader.paste("server.py", PYTHON.block("python", "WebPubSubServiceClient"));
  return reader;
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
  return parts.sort(([, a], [, b]) => Number(a) - Number(b)).map(([, , text]) => text);
}

/** A client's own status messages, without the Python SDK's other output on standard error. */
function said({ errors }) {
  return errors.filter((line) => /^(a new session|not sent)/.test(line));
}

test("the README alone leads to a first message in both languages", async (t) => {
  const reader = await Reader.start(t);
  const url = (await reader.run(README.block("sh", "cargo run")).printed(/^client URL: /)).replace("client URL: ", "");
  await reader.paste("hello.mjs", README.block("js"));
  await reader.paste("hello.py", README.block("python"));
  const commands = (README.block("sh", "hello.mjs") + README.block("sh", "hello.py")).replaceAll("<client URL>", url);
  assert.deepEqual(await reader.runPrinted(commands).done(), ["hello from JavaScript", "hello from Python"]);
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
    for (const server of [JAVASCRIPT.block("sh", "node server.mjs"), PYTHON.block("sh", "python server.py", "Endpoint=http")]) {
      assert.match((await reader.run(server).done()).join(), /^ws:\/\/127\.0\.0\.1:\d+\/client\/hubs\/chat\?access_token=/);
    }
    await until("both servers' messages", () => client.lines.length >= LINES.length + 3);
    client.child.stdin.end();
    assert.equal(await within("the client's end", client.ended), 0, client.errors.join("\n"));
    const expected = ["first", ...LINES, "hello from the server", "hello from the server"].map((text) => `lobby ${text}`);
    assert.deepEqual(printed(language, client), expected);
    assert.deepEqual(said(client), [], "all of it was one session");
  });

  test(`the ${language} client reports a new session and continues in it`, async (t) => {
    const { reader, client } = await withClientAlone(t, command());
    await rm(path.join(reader.folder, "data"), { recursive: true });
    await dev(reader);
    await until("the new session", () => said(client).length > 1);
    client.child.stdin.write("second\n");
    await client.printed(/^(\d+ )?lobby second$/);
    assert.deepEqual(said(client).slice(1), ["a new session: what was published while there was none is missing"]);
  });

  test(`the ${language} client rejects a line that would repeatedly end its session, and sends the longest valid one`, async (t) => {
    const reader = await withPrograms(t);
    await dev(reader);
    const client = reader.run(command());
    const longest = "x".repeat(2 ** 20 - 2 ** 12 - 2);
    client.child.stdin.write(`${longest}y\n${longest}\nafter\n`);
    await client.printed(/^(\d+ )?lobby after$/);
    assert.deepEqual(said(client), ["not sent: 1044481 bytes of JSON, at most 1044480 can be"]);
    assert.deepEqual(printed(language, client), [`lobby ${longest}`, "lobby after"]);
  });

  test(`the ${language} client exits at the end of its input, even while the gateway is down`, async (t) => {
    const { client } = await withClientAlone(t, command());
    client.child.stdin.end();
    assert.equal(await within("the client's end", client.ended), 0, client.errors.join("\n"));
  });
}

test("calls of the JavaScript guide's publish() that overlap keep their order over dropped sockets", async (t) => {
  const reader = await Reader.start(t);
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  const program = JAVASCRIPT.block("js", "new WebPubSubClient");
  assert.ok(program.includes("await publish("));
  await reader.paste("client.mjs", program.replace("await publish(", "publish("));
  const proxy = await ProxyProcess.start(t).open(await Gateway.start(t));
  const client = reader.run(`node client.mjs "${await clientUrl(proxy.endpoint)}"`);
  client.child.stdin.write("first\n");
  await client.printed(/^lobby first$/);
  const lines = Array.from({ length: 100 }, (_, number) => `line ${number}`);
  for (const [number, line] of lines.entries()) {
    if (number % 40 === 10) await proxy.faultAfter(UP, 1, "cut_rst");
    client.child.stdin.write(`${line}\n`);
    await sleep(5);
  }
  await until("all lines", () => client.lines.length > lines.length);
  assert.deepEqual(client.lines, ["first", ...lines].map((text) => `lobby ${text}`));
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
  assert.deepEqual(listener.lines, listener.lines.map((_, index) => String(index + 1)));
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
  assert.deepEqual(listener.lines, ["hello", '{"temperature":21}', "1", "2", "3", "hello again"]);
  await reader.run(guide.block("sh", "oncewire man"), { env: { HOME: reader.home } }).done();
});

test("the key given to serve stays the same across restarts", async (t) => {
  const reader = await Reader.start(t);
  const random = 'console.log(require("node:crypto").randomBytes(48).toString("base64"))';
  await reader.substitute("openssl", `exec "${process.execPath}" -e '${random}'`);
  const keys = new Set();
  for (const start of [1, 2]) {
    const serving = reader.run(DEPLOY.block("sh", "oncewire serve", "oncewire.key"));
    assert.match(await serving.printed(/^(connection string|ready): /), /https:\/\/chat\.example\.com/, `start ${start}`);
    keys.add(await readFile(path.join(reader.folder, "oncewire.key"), "utf8"));
    serving.stop();
    await within("its end", serving.ended);
  }
  assert.equal(keys.size, 1);
  const [url] = await reader.run(DEPLOY.block("sh", "oncewire token --endpoint")).done();
  assert.match(url, /^wss:\/\/chat\.example\.com\/client\/hubs\/chat\?access_token=/);
});

test("a raw client publishes its input", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "webpubsub_mode"));
  client.child.stdin.write("hello\n");
  await client.printed(/^hello$/);
  const service = new WebPubSubServiceClient(gateway.connectionString, "chat", { allowInsecureConnection: true });
  await service.group("lobby").sendToAll("of the server", { contentType: "text/plain" });
  await client.printed(/^of the server$/);
});

test("the sample frames get the documented responses", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "--protocol"));
  const lines = (...words) => words.flatMap((word) => PROTOCOLS.block("json", word).trim().split("\n"));
  const hasId = (line) => /ackId|invocationId/.test(line);
  for (const frame of lines("joinGroup", "transaction")) {
    const acks = () => client.lines.filter(hasId).length;
    const before = acks();
    client.child.stdin.write(`${frame}\n`);
    if (hasId(frame)) await until(`the ack of ${frame}`, () => acks() > before);
  }
  const shortened = (key, value) => (["connectionId", "reconnectionToken", "message"].includes(key) ? "…" : value);
  const answers = client.lines.map((line) => JSON.stringify(JSON.parse(line), shortened));
  assert.deepEqual(answers, lines("connected", "invokeResponse"));
});

test("with dev --retry-guard, a lost ack of the default client is published once", async (t) => {
  const reader = await Reader.start(t);
  await reader.run(EXACTLY_ONCE.block("sh", "--retry-guard")).printed(/^client URL: /);
  const proxy = await ProxyProcess.start(t).open({ address: `127.0.0.1:${reader.port}` });
  const client = await Client.connect(t, proxy, { token: { key: KEY_OF_DEV } });
  await proxy.faultAfter(DOWN, 1, "cut_rst");
  assert.deepEqual(await client.send("lobby", "hello"), { ackId: 2, isDuplicated: true });
});

test("the samples for exactly-once publishing do what the page says", async (t) => {
  const reader = await Reader.start(t);
  const ports = { 7080: reader.port, 8080: await freePort() };
  const paste = (name, ...block) => reader.paste(name, EXACTLY_ONCE.block(...block).replace(/[78]080/g, (port) => ports[port]));
  const start = async (name, word) => {
    await paste(name, "js", word);
    return reader.run(`node ${name}`);
  };
  const run = async (name, word) => (await start(name, word)).done();
  await paste("oncewire.toml", "toml");
  await paste("hub.mjs", "js", "SignJWT");
  const serving = reader.run(EXACTLY_ONCE.block("sh", "oncewire serve"));
  await serving.printed(/^ready: /);
  const [, key] = /access_key = "(.*)"/.exec(EXACTLY_ONCE.block("toml"));
  const subscriber = await Client.connect(t, { endpoint: `http://127.0.0.1:${reader.port}` }, { token: { key, groups: ["invoices", "mail"] } });

  await (await start("worker.mjs", "transaction")).printed(/^waiting for orders$/);
  for (const outcome of ["published", "duplicate"]) assert.deepEqual(await run("orders.mjs", "message-id"), Array(3).fill(outcome));
  const outputs = [1, 2, 3].map((order) => `for order ${order}`);
  assert.deepEqual(await subscriber.received("mail", 3), outputs);
  assert.deepEqual(await run("checkout.mjs", "invokeEvent"), ["receipt 1", "receipt 1"]);
  assert.deepEqual(await run("billing.mjs", ":fence"), ["Stale", "published"]);
  assert.deepEqual(await subscriber.received("invoices", 4), [...outputs, "total: 12"]);
  const audit = (await run("audit.mjs", '"audit"')).join("\n");
  assert.match(audit, /balanced: true/);
  for (const [count] of EXACTLY_ONCE.block("text", "owed").matchAll(/\w+/g)) assert.match(audit, new RegExp(`${count}: \\d`));
});

test("the sample worker publishes one output per input while its socket is cut", async (t) => {
  const [reader, gateway] = [await Reader.start(t), await Gateway.start(t)];
  const proxy = await ProxyProcess.start(t).open(gateway);
  await reader.paste("hub.mjs", EXACTLY_ONCE.block("js", "SignJWT").replace(/"http:.*"/, `"${proxy.endpoint}", "${ACCESS_KEY}"`));
  await reader.paste("worker.mjs", EXACTLY_ONCE.block("js", "transaction"));
  await reader.run("npm install ws; node worker.mjs").printed(/^waiting for orders$/);
  await proxy.random({ seed: 1, bytes_min: 1_000, bytes_max: 6_000, connections_max: 8, actions: CUTS });
  await proxy.strike("cut_rst");
  const client = await Client.connect(t, gateway, { token: { groups: ["mail"] } });
  const orders = [...Array(200).keys()];
  for (const order of orders) await client.sdk.sendToGroup("orders", { order }, "json");
  assert.deepEqual(await client.received("mail", orders.length), orders.map((order) => `for order ${order}`));
  assert.ok((await proxy.report()).faults >= 5, "too few cuts to mean anything");
});

test("the samples for durable subscriptions do what the page says", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/guides/subscriptions.md")];
  const files = { "hub.py": "hmac", "worker.py": "def resize", "producer.py": "backlogMax" };
  for (const [name, word] of Object.entries(files)) await reader.paste(name, guide.block("python", word).replace("7080", reader.port));
  await dev(reader);
  await reader.run(guide.block("sh", "create resize")).done();
  const listener = reader.run("oncewire listen thumbnails");
  await until("the join", () => listener.errors.includes("listening to thumbnails"));
  const worker = reader.run(guide.block("sh", "worker.py"));
  await worker.printed(/notes.txt, attempt 2/);
  assert.deepEqual(worker.lines, guide.block("text", "cat.png, attempt 1").trim().split("\n"));
  const replay = await reader.run(guide.block("sh", "subscription replay")).done();
  assert.match(replay.at(-2), / 2 +- +not an image +jobs.images +"notes.txt"/);
  assert.equal(replay.at(-1), "replayed dead letters: 1");
  await until("two new attempts", () => worker.lines.length === 5);
  assert.deepEqual(worker.lines.slice(3), worker.lines.slice(1, 3));

  const producer = await reader.run("python3 producer.py").done();
  assert.equal(producer.at(-1), "published 5.png");
  await listener.printed(/small-5.png/);
  assert.deepEqual(listener.lines.toSorted(), ["1", "2", "3", "4", "5", "cat"].map((name) => `small-${name}.png`));

  const byHand = reader.run(guide.block("sh", "websocat"));
  byHand.child.stdin.write(guide.block("json", '"subscribe"'));
  const { delivery } = JSON.parse(await byHand.printed(/"delivery"/));
  await byHand.printed(/"ackId":1/);
  for (const frame of guide.block("json", '"settle"').trim().split("\n")) {
    byHand.child.stdin.write(`${frame.replace('"ID"', `"${delivery.id}"`)}\n`);
    await byHand.printed(new RegExp(`"ackId":${JSON.parse(frame).ackId}`));
  }
  const general = (key, value) => (["id", "revision", "message"].includes(key) ? typeof value : value);
  const documented = [guide.block("json", "waitSeconds"), guide.block("json", "Stale")].join("").trim().split("\n");
  const frames = (lines) => lines.filter((line) => /"type":"(ack|message)"/.test(line)).map((line) => JSON.parse(line, general));
  assert.deepEqual(new Set(frames(byHand.lines)), new Set(frames(documented)));
});

test("the samples for history do what the page says", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/guides/history.md")];
  await reader.run(guide.block("sh", "dev --history")).printed(/^client URL: /);
  assert.deepEqual(await reader.run(guide.block("sh", "--rewind 3")).done(), ["3", "4", "5"]);

  const byHand = reader.run(PROTOCOLS.block("sh", "--protocol"));
  byHand.child.stdin.write(guide.block("json", "joinGroup"));
  await byHand.printed(/"revision"/);
  const general = (line) => JSON.parse(line, (key, value) => (["position", "revision"].includes(key) ? typeof value : value));
  assert.deepEqual(byHand.lines.slice(1).map(general), guide.block("json", "rewound").trim().split("\n").map(general));

  await reader.paste("late.mjs", guide.block("js", "WebPubSubClient"));
  await reader.paste("follow.mjs", guide.block("js", "revision"));
  const late = reader.run(guide.block("sh", "late.mjs"));
  await late.printed(/^5$/);
  for (const expected of [["1", "2", "3", "4", "5"], ["away"]]) {
    const follower = reader.run(guide.block("sh", "follow.mjs"));
    await follower.printed(new RegExp(`^${expected.at(-1)}$`));
    follower.stop();
    await within("its end", follower.ended);
    assert.deepEqual(follower.lines, expected);
    await reader.run("oncewire send lobby away").done();
  }
  await until("the live messages", () => late.lines.length === 4);
  assert.deepEqual(late.lines, ["4", "5", "away", "away"]);
});

test("the sample reads history over REST as the page says", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/guides/history-rest.md")];
  await reader.paste("oncewire.toml", guide.block("toml").replace("7080", reader.port));
  await reader.paste("read.mjs", guide.block("js").replace("7080", reader.port));
  await reader.run(guide.block("sh")).printed(/^ready: /);
  assert.deepEqual(await reader.run("node read.mjs").done(), ["two", "three", "four"]);
});

test("the sample page gets the whole answer when it starts in the middle of it, and sees a stop", async (t) => {
  const [reader, STREAMS] = [await Reader.start(t), page("docs/guides/streams.md")];
  const files = { "oncewire.toml": ["toml"], "hub.mjs": ["js", "AccessKey"], "model.mjs": ["js", ":append"], "page.mjs": ["js", "onGroupStream"], "stop.mjs": ["js", ":cancel"] };
  for (const [name, block] of Object.entries(files)) await reader.paste(name, STREAMS.block(...block).replace("7080", reader.port));
  await reader.run(STREAMS.block("sh", "oncewire serve")).printed(/^ready: /);
  const [, key] = /access_key = "(.*)"/.exec(STREAMS.block("toml"));
  const watcher = await Client.connect(t, { endpoint: `http://127.0.0.1:${reader.port}` }, { token: { key, groups: ["answers.42"] } });
  reader.run("node model.mjs first");
  await watcher.received("answers.42", 400);
  const words = Array.from({ length: 800 }, (_, index) => `word${index + 1} `);
  const sample = reader.run("node page.mjs");
  assert.equal(await sample.printed(/\)$/), `${words.join("")}(complete)`);

  // The test opens this stream itself, so that it stays open however slow the machine is.
  await reader.paste("open.mjs", `import { post } from "./hub.mjs";
    await post("groups/answers.42/streams/second/:append", { from: 1, parts: [{ dataType: "text", data: "half " }] });`);
  assert.deepEqual(await reader.run("node open.mjs && node stop.mjs second").done(), ["204"]);
  await sample.printed(/^half \(Cancelled\)$/);
});

test("a REST request without an SDK reaches a client", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  const client = reader.run(PROTOCOLS.block("sh", "webpubsub_mode"));
  client.child.stdin.write("here\n");
  await client.printed(/^here$/);
  assert.deepEqual(await reader.run(`cat > send.mjs <<'END'\n${REST.block("js")}END\nnode send.mjs`).done(), ["202"]);
  await client.printed(/^hello over REST$/);
});

test("curl takes a message through a subscription", async (t) => {
  const reader = await Reader.start(t);
  const request = `const [method, url, header, body] = process.argv.slice(1);
    const headers = [header.split(": "), ["content-type", "application/json"]];
    fetch(url, { method, headers, body: body || undefined }).then((response) => response.text()).then(console.log);`;
  await reader.substitute("curl", `exec "${process.execPath}" -e '${request}' "$5" "$6" "$8" "\${12}"`);
  await dev(reader);
  const lines = await reader.run(REST.block("sh", "api()") + REST.block("sh", "api PUT")).done();
  assert.equal(JSON.parse(lines.at(-1)).completed, 1, lines.join("\n"));
});

test("a backup is created while the gateway runs", async (t) => {
  const reader = await Reader.start(t);
  const gateway = await dev(reader);
  const service = new WebPubSubServiceClient(gateway.connectionString, "chat", { allowInsecureConnection: true });
  await service.sendToAll("x", { contentType: "text/plain" });
  await mkdir(path.join(reader.home, "backups"));
  const told = await reader.run(page("docs/operations/storage.md").block("sh", "oncewire log backup")).done();
  assert.match(told.at(-1), /backed up to .*backups\/monday/);
});

test("clients and servers trust the certificate of dev --tls, and serve accepts a supplied certificate", async (t) => {
  const reader = await withPrograms(t);
  const gateway = await dev(reader, " --tls");
  for (const tool of ["keytool", "curl"]) await reader.substitute(tool, ":");
  assert.match(gateway.connectionString, /^Endpoint=https:/);
  const trust = TLS.block("sh", "NODE_EXTRA_CA_CERTS");
  const env = { CLIENT_URL: gateway.clientUrl, CONNECTION_STRING: gateway.connectionString };
  const all = reader.run(trust, { env });
  all.child.stdin.end();
  assert.match((await all.done()).join("\n"), /wss:/);
  const spoiled = reader.run(trust.replace("data/", "nowhere/"), { env });
  spoiled.child.stdin.end();
  assert.notEqual(await within("the end without trust", spoiled.ended), 0);
  gateway.stop();
  await within("its end", gateway.ended);

  const pair = path.join(reader.folder, "data/self-signed.pem");
  for (const file of ["cert.pem", "key.pem"]) await copyFile(pair, path.join(reader.folder, file));
  const serving = reader.run(TLS.block("sh", "--tls-cert"), {
    env: { ONCEWIRE_ACCESS_KEY: "a-key-of-these-tests-0123456789abcdef" },
  });
  assert.match(await serving.printed(/^(connection string|ready): /), /https:\/\/127\.0\.0\.1:/);
});

test("the sample settings file is valid once a key is filled in", async (t) => {
  const reader = await Reader.start(t);
  const settings = DEPLOY.block("toml", "access_key").replaceAll("…", "a-key-of-these-tests-0123456789abcdef");
  await reader.paste("oncewire.toml", settings);
  const serving = reader.run("oncewire serve --listen 127.0.0.1:0 --config oncewire.toml", { env: { HOOK_CODE: "x" } });
  assert.match(await serving.printed(/^(connection string|ready): /), /https:\/\/chat\.example\.com\/wps/);
});

test("the sample configuration is checked and shown as the page says", async (t) => {
  const configuration = page("docs/operations/configuration.md");
  const lines = await (await Reader.start(t)).run(configuration.block("sh", "config sample")).done();
  for (const line of configuration.block("text", "# default").trim().split("\n")) assert.ok(lines.includes(line), line);
});

test("a server sends with the token of an identity provider", async (t) => {
  const [reader, issuer] = [await Reader.start(t), await Issuer.start()];
  const gateway = await Gateway.start(t, { toml: issuer.toml(), secured: true });
  await keysFetched(gateway, issuer);
  await reader.paste("server.mjs", page("docs/operations/identity.md").block("js", "getToken"));
  await reader.paste("trusted.pem", issuer.authority.cert + (await readFile(gateway.trust.SSL_CERT_FILE)));
  const env = { GATEWAY_URL: gateway.endpoint, TOKEN_URL: `${issuer.url}/token`, CLIENT_ID: "owner", CLIENT_SECRET: "secret" };
  const [url] = await reader.run("npm install @azure/web-pubsub; NODE_EXTRA_CA_CERTS=trusted.pem node server.mjs", { env }).done();
  assert.match(url, /^wss:.*access_token=ey/);
});

test("a request with the two repeatability headers is executed once", async (t) => {
  const gateway = await Gateway.start(t);
  const lines = REST.block("http", "Repeatability-Request-ID").trim().split("\n");
  const customHeaders = Object.fromEntries(lines.map((line) => line.split(": ")));
  assert.equal(new Date(customHeaders["Repeatability-First-Sent"]).toUTCString(), customHeaders["Repeatability-First-Sent"]);
  const statuses = [];
  const onResponse = ({ status, headers }) => statuses.push(`${status} ${headers.get("repeatability-result")}`);
  const send = () =>
    serviceOf(gateway).sendToAll("x", { contentType: "text/plain", requestOptions: { customHeaders }, onResponse });
  // The page's time has passed.
  await assert.rejects(send(), { statusCode: 412 });
  customHeaders["Repeatability-First-Sent"] = new Date().toUTCString();
  await send();
  await send();
  assert.deepEqual(statuses.slice(-2), ["202 accepted", "202 accepted"]);
});

test("the presence guide's client lists the members, also after the gateway is killed", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/guides/presence.md")];
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  await reader.paste("who.mjs", guide.block("js", "new WebPubSubClient"));
  const gateway = await dev(reader, guide.block("sh", "oncewire dev").replace("oncewire dev", "").trimEnd());
  const start = (user) => reader.run(guide.block("sh", "node who.mjs").replace("ada", user));
  const clients = [start("ada"), start("bob")];
  for (const client of clients) await client.printed(/^here: ada, bob$/);
  await reader.runPrinted(gateway.kill).done();
  await until("the restart", () => fetch(`http://127.0.0.1:${reader.port}/api/health`).then(({ ok }) => ok, () => false));
  for (const client of [start("cy"), ...clients]) await client.printed(/^here: ada, bob, cy$/);
});

test("the presence guide's handler gets joined and left", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/guides/presence.md")];
  await reader.run(JAVASCRIPT.block("sh", "npm install")).done();
  const program = guide.block("js", "onGroupJoined").replace("@azure/web-pubsub-express", "web-pubsub-express-1.1");
  await reader.paste("handler.mjs", program.replace("3000", reader.port));
  const handler = reader.run("node handler.mjs");
  await handler.printed(/^listening$/);
  const gateway = await Gateway.start(t, { toml: guide.block("toml", "group_presence_events").replace("3000", reader.port) });
  const client = await Client.connect(t, gateway, { token: { userId: "ada", groups: ["lobby", "room.7"] } });
  await client.leave("room.7");
  await handler.printed(/left/);
  assert.deepEqual(handler.lines, ["listening", "ada joined room.7", "ada left room.7"]);
});

test("the samples for the TypeScript client do what the guide says", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/clients/oncewire-typescript.md")];
  await reader.run(guide.block("sh", "npm install")).done();
  const samples = { hello: "lobby", producer: "producer-session", consumer: "consumer-session", invoices: "invoices-session", worker: "subscribe(", tour: "openStream" };
  for (const [name, word] of Object.entries(samples)) await reader.paste(`${name}.mjs`, guide.block("js", word));
  await dev(reader, guide.block("sh", "oncewire dev").replace("oncewire dev", "").trimEnd());
  const run = (commands) => reader.run(guide.block("sh", "export CLIENT_URL") + commands);
  const start = (name) => run(`exec node ${name}.mjs`);
  assert.deepEqual(await start("hello").done(), ["ada: hello"]);

  const [consumer, invoices] = [start("consumer"), start("invoices")];
  for (const program of [consumer, invoices]) await program.printed(/^waiting for orders$/);
  const producer = start("producer");
  await consumer.printed(/^1 orders/);
  for (const { child } of [producer, consumer]) child.kill("SIGKILL");
  await Promise.all([producer.ended, consumer.ended]);
  const restarted = start("consumer");
  await start("producer").done();
  await restarted.printed(/^waiting for orders$/);
  await run("oncewire listen invoices --rewind 1 --count 1").printed(/invoice \d+/);
  const totals = async () => JSON.parse(await readFile(path.join(reader.folder, "totals.json"), "utf8"));
  await until("all orders", async () => (await totals()).orders >= 1_000, 600_000);
  assert.equal((await totals()).sum, 500_500);

  const tour = start("tour");
  for (const line of [/^here: ada$/, /^complete$/]) await tour.printed(line);
  assert.deepEqual(tour.lines.filter((line) => !line.startsWith("here")), ["{ order: 1000 }", "one", "two", "complete"]);

  await run(guide.block("sh", "subscription create")).done();
  await start("worker").printed(/^attempt 1: water the plants$/);
});

test("the operator's guide to subscriptions lists, replays and purges a dead letter", async (t) => {
  const [reader, guide] = [await Reader.start(t), page("docs/operations/subscriptions.md")];
  await dev(reader);
  const run = (...words) => reader.run(guide.block("sh", ...words)).done();
  const columns = (line) => line.trim().split(/ {2,}/);
  /** Compares a table with the page's, apart from the columns that differ in each run. */
  function assertTable([header, row], documented, varying) {
    const [names, cells] = documented.trim().split("\n").map(columns);
    const fixed = (values) => values.filter((_, index) => !varying.includes(names[index]));
    assert.deepEqual([columns(header), fixed(columns(row))], [names, fixed(cells)]);
  }
  await run("subscription create mailer", "oncewire send");
  assertTable(await run("subscription list"), guide.block("text", "BACKLOG"), ["OLDEST", "BACKLOG"]);
  assert.ok((await run("subscription update")).includes("  deliveries-max: 3"));
  const worker = await Worker.connect(t, { endpoint: `http://127.0.0.1:${reader.port}` }, "mailer", { key: KEY_OF_DEV });
  const failed = await worker.settleNext("deadLetter", { reason: "no such address" });
  assertTable(await run("subscription messages"), guide.block("text", "ATTEMPTS"), ["KEY", "AGE"]);
  assert.deepEqual(await run("subscription replay"), ["replayed dead letters: 1"]);
  const replayed = await worker.settleNext("deadLetter");
  assert.deepEqual([replayed.group, replayed.data, replayed.delivery.attempt], [failed.group, failed.data, 1]);
  const [purged, deleted] = await run("subscription purge");
  assert.equal(purged, "purged dead messages: 1");
  assert.match(deleted, /^deleted subscription mailer/);
});

test("the documented repository commands exist", async () => {
  const { stdout } = await promisify(execFile)(repositoryFile(README.block("sh", "tests/run").trim()), ["--list"]);
  assert.match(stdout, /^sdk-js$/m);
  // events_example.test.js runs what these two run, on ports that are free.
  assert.equal(HANDLERS.block("sh", "event-handler/oncewire.toml"), "oncewire serve --config web-demo/event-handler/oncewire.toml\n");
  assert.equal(HANDLERS.block("sh", "npm ci"), "cd web-demo/event-handler && npm ci && npm start\n");
  const example = JSON.parse(await readFile(repositoryFile("web-demo/event-handler/package.json"), "utf8"));
  assert.deepEqual(example.scripts, { start: "node server.js", chat: "node client.js" });
});

test("the commands of the Rust guide give a client URL and a subscription with a task", async (t) => {
  const guide = page("docs/clients/oncewire-rust.md");
  const reader = await Reader.start(t);
  await dev(reader);
  const url = reader.run(`${guide.block("sh", "CLIENT_URL")}echo "$CLIENT_URL"`);
  await url.printed(/^ws:.*access_token=/);
  await reader.run(guide.block("sh", "subscription create")).done();
  // tests/client/guide.rs runs the programs.
  for (const { language, text } of guide.blocks) if (language === "rust") guide.block("rust", text);
});

test("every code block is tested; docs/architecture/testing.md has the rules", () => {
  // tests/sdk/go, tests/sdk/java, tests/packages and tests/browser check the same for their pages.
  const elsewhere = [page("docs/clients/azure-go.md"), page("docs/clients/azure-java.md"), page("docs/tutorials/testing.md"), page("docs/guides/sse.md")];
  assert.deepEqual(pages.filter((one) => !elsewhere.includes(one)).flatMap((one) => one.leftOut()), []);
});
