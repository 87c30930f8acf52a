/**
 * The samples of the guides to presence and event handlers.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import http from "node:http";
import { text as readText } from "node:stream/consumers";
import { test } from "node:test";

import { Client, clientUrl } from "../../tools/js/client.js";
import { assertRefusesForgeries } from "../../tools/js/forged_events.js";
import { Gateway } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page, pages } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Reader } from "../../tools/js/reader.js";
import { until, within } from "../../tools/js/waiting.js";
import { withOurClients } from "./setup.js";

const JAVASCRIPT = page("docs/clients/azure-javascript.md");
const HANDLERS = page("docs/guides/event-handlers.md");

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
  const program = guide.block("js", "onGroupJoined");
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

/** Starts a webhook that accepts everything. Returns its origin, and the last request for each path. */
async function startRecorder(t) {
  const requests = new Map();
  const server = http.createServer(async (request, response) => {
    const { method, url, httpVersion, headers } = request;
    const line = `${method} ${url} HTTP/${httpVersion}`;
    requests.set(url, { line, headers, body: await readText(request) });
    response.writeHead(204, { "webhook-allowed-origin": "*" }).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return { origin: `http://127.0.0.1:${server.address().port}`, requests };
}

/** Fails unless a request equals the page's text, in which "…" stands for the rest of a value. */
function assertShown(request, shown) {
  const [head, body] = shown.trim().split("\n\n");
  const [line, ...fields] = head.split("\n");
  assert.equal(request.line, line);
  assert.equal(request.body, body);
  const names = ["accept", "content-length", "host"];
  for (const field of fields) {
    const [name, value] = field.split(": ");
    const pattern = RegExp.escape(value).replace("…", ".+");
    assert.match(request.headers[name.toLowerCase()], RegExp(`^${pattern}$`));
    names.push(name.toLowerCase());
  }
  assert.deepEqual(Object.keys(request.headers).toSorted(), names.toSorted());
}

test("a webhook's raw request is as the guide shows it", async (t) => {
  const { origin, requests } = await startRecorder(t);
  const toml = HANDLERS.block("toml", "HOOK_TOKEN");
  const gateway = await Gateway.start(t, {
    env: { HOOK_TOKEN: "the-token-of-this-test" },
    toml: `${toml.replace("https://app.example.com", origin)}
      group_presence_events = ["joined"]`,
  });
  const claims = { userId: "ada", groups: ["lobby"] };
  const url = await clientUrl(gateway.endpoint, claims);
  const client = await JsonClient.connect(t, url);
  const data = { dataType: "json", data: { tea: 2 } };
  client.send({ type: "event", event: "order", ackId: 1, ...data });
  assert.equal((await client.ack(1)).success, true);
  await client.close();
  const requestOf = (event) =>
    until(event, () => requests.get(`/hooks/chat/${event}`));

  const order = await requestOf("order");
  assertShown(order, HANDLERS.block("http"));
  const mac = createHmac("sha256", gateway.accessKey)
    .update(order.headers["ce-connectionid"])
    .digest("hex");
  assert.equal(order.headers["ce-signature"].split(",")[0], `sha256=${mac}`);

  const properties = {
    "sys.connect": "claims query headers subprotocols clientCertificates",
    "sys.connected": "",
    "sys.disconnected": "reason",
    "gp.joined": "group",
  };
  for (const [type, names] of Object.entries(properties)) {
    const { headers, body } = await requestOf(type.split(".")[1]);
    assert.equal(headers["ce-type"], `azure.webpubsub.${type}`);
    assert.equal(Object.keys(JSON.parse(body)).join(" "), names);
  }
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
