/**
 * One configuration for many hubs: what they inherit from its top level, and a reload that is refused.
 */
import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { certificate } from "../../../../tools/js/certificates.js";
import { clientUrl } from "../../../../tools/js/client.js";
import { ACCESS_KEY, Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient, refusal } from "../../../../tools/js/json_client.js";
import { freePort } from "../../../../tools/js/ports.js";
import { Reader } from "../../../../tools/js/reader.js";
import { recordingHandler } from "../../../../tools/js/recording_handler.js";
import { fetchRest } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const configFile = (gateway) => path.join(gateway.folder, "oncewire.toml");

async function reload(gateway, toml) {
  const reloads = () =>
    gateway.lines.filter((line) =>
      /configuration reloaded|can't reload/.test(line),
    );
  const count = reloads().length;
  await writeFile(configFile(gateway), toml);
  const line = await until("the reload", () => reloads()[count]);
  assert.match(line, /configuration reloaded/);
}

async function connect(t, gateway, hub) {
  const url = await clientUrl(gateway.endpoint, { hub, groups: ["room"] });
  const client = await JsonClient.connect(t, url);
  await client.connected();
  return client;
}

test("200 sections with a handler fit beside a top-level history rule", async (t) => {
  const handler = await recordingHandler(t);
  handler.status = 403;
  let toml = `message_memory_bytes_max = ${2 ** 30}\n[[history]]\ngroups = "**"\n`;
  const gateway = await Gateway.start(t, { toml });
  for (let number = 1; number <= 200; number++) {
    toml += `[[hubs.c${number}.event_handlers]]
      url_template = "${handler.origin}/{hub}"
      system_events = ["connect"]\n`;
  }
  await reload(gateway, toml);
  const url = await clientUrl(gateway.endpoint, { hub: "c200" });
  assert.equal((await refusal(url)).status, 403);
});

test("a hub inherits handlers and presence unless it has a list or belongs to the demo", async (t) => {
  const handler = await recordingHandler(t);
  const toml = `
    [[presence]]
    groups = "room"
    [[event_handlers]]
    url_template = "${handler.origin}/general/{hub}/{event}"
    system_events = ["connect"]
    group_presence_events = ["joined"]
    [hubs.section]
    anonymous = true
    [hubs.off]
    event_handlers = []
    presence = []
    [[hubs.own.event_handlers]]
    url_template = "${handler.origin}/own/{event}"
    system_events = ["connected"]`;
  const gateway = await Gateway.start(t, { toml, args: ["--demo"] });
  for (const [hub, hasPresence] of Object.entries({
    off: false,
    demo: true,
    demo_guard_on: false,
    own: true,
    section: true,
    Unnamed: true,
  })) {
    await connect(t, gateway, hub);
    const list = await fetchRest(gateway, "GET", `${hub}/groups/room/presence`);
    assert.equal(list.status === 200, hasPresence, hub);
  }
  await until("the events", () => handler.events.length >= 5);
  assert.deepEqual(handler.events.toSorted(), [
    "/general/section/connect",
    "/general/section/joined",
    "/general/unnamed/connect",
    "/general/unnamed/joined",
    "/own/connected",
  ]);
});

test("a pending notification follows a reload of the top-level handlers", async (t) => {
  const [old, next] = [await recordingHandler(t), await recordingHandler(t)];
  old.status = 503;
  const settings = ({ origin }) =>
    `[[event_handlers]]\nurl_template = "${origin}/{hub}"\nsystem_events = ["disconnected"]`;
  const gateway = await Gateway.start(t, { toml: settings(old) });
  await (await connect(t, gateway, "acme")).close();
  await until("the first attempt", () => old.events.length > 0);
  await reload(gateway, settings(next));
  await until("the retry", () => next.events.includes("/acme"));
});

test("a top-level handler is checked, warned about and masked like a hub's", async (t) => {
  const reader = await Reader.start(t);
  const env = { ONCEWIRE_ACCESS_KEY: ACCESS_KEY };
  const run = (command, more) =>
    reader.run(`oncewire config ${command} oncewire.toml`, {
      env: { ...env, ...more },
    });
  const settings = (scheme) =>
    `[[event_handlers]]\nurl_template = "${scheme}://app.example.com/?code=hidden"\nbearer_token = "hidden"`;

  await reader.paste("oncewire.toml", settings("http"));
  const warnings = (await run("check").done()).join("\n");
  assert.match(
    warnings,
    /^warning: event_handlers\[0\]\.bearer_token is sent/m,
  );
  assert.match(warnings, /^warning: event_handlers\[0\] receives no events/m);
  const shown = (await run("show").done()).join("\n");
  assert.match(shown, /^event_handlers\[0\]\.bearer_token = "\*\*\*" +# file/m);
  assert.doesNotMatch(warnings + shown, /hidden/);

  await reader.paste("oncewire.toml", settings("https"));
  const noAuthorities = { SSL_CERT_FILE: "/dev/null", SSL_CERT_DIR: "/none" };
  const refused = run("check", noAuthorities);
  assert.equal(await refused.ended, 2);
  assert.match(refused.errors.join(), /event_handlers\[0\]: .*SSL_CERT_FILE/);
});

test("a metric counts the files whose reload is refused, until they are valid again", async (t) => {
  const { file, keyFile } = certificate("server", { usage: "serverAuth" });
  const toml = `metrics = true
    tls_listen = "127.0.0.1:${await freePort()}"
    tls_cert = "${file}"
    tls_key = "${keyFile}"\n`;
  const gateway = await Gateway.start(t, { toml });
  const refusals = async () => {
    const text = await (await fetch(`${gateway.endpoint}/metrics`)).text();
    return /^oncewire_reload_refused (\S+)$/m.exec(text)?.[1];
  };
  assert.equal(await refusals(), "0");
  for (const [name, text, expected] of [
    [configFile(gateway), `${toml}hubs_max = 0`, "1"],
    [file, "not PEM", "2"],
    [file, await readFile(file), "1"],
    [configFile(gateway), `${toml}log = "warn"`, "0"],
  ]) {
    await writeFile(name, text);
    await until(expected, async () => (await refusals()) === expected);
  }
});
