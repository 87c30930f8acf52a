/**
 * The samples of the guides to presence and event handlers.
 */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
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
