/** The oldest versions of the AI SDK that the package allows. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { installClient } from "./support/install.js";
import { temporaryDirectory } from "./support/scene.js";

const manifest = new URL("../package.json", import.meta.url);
const { peerDependencies, devDependencies } = JSON.parse(
  await readFile(manifest, "utf8"),
);

const CONFIG = '[[hubs."chat".history]]\ngroups = "room"\nmessages_max = 10';

/**
 * A page after a reload, which has loaded a saved answer. Older versions append a replay to that answer, some only if
 * it has an unfinished tool call.
 */
const RELOADED = `import { Chat } from "@ai-sdk/react";
  import { OncewireClient } from "oncewire-client";
  import { OncewireChatTransport } from "oncewire-client/ai";

  const client = new OncewireClient({ getUrl: () => process.argv[2] });
  await client.start();
  const text = { type: "text", text: "Hello" };
  const call = { type: "tool-search", toolCallId: "a", state: "input-streaming" };
  const saved = { id: "ada:1", role: "assistant", parts: [text, call] };
  const transport = new OncewireChatTransport({ client });
  const chat = new Chat({ id: "room", transport, messages: [saved] });
  await chat.resumeStream();
  const parts = chat.messages.flatMap((message) => message.parts);
  console.log(chat.status, parts.map(({ text }) => text).join(""));
  await client.close();`;

/** Returns the lowest version of each alternative in a peer's range. */
function lowestVersions(name) {
  return peerDependencies[name].match(/\d+\.\d+\.\d+/g);
}

for (const [index, ai] of lowestVersions("ai").entries()) {
  const react = lowestVersions("@ai-sdk/react")[index];
  test(`with ai ${ai} and @ai-sdk/react ${react}, a resumed answer replaces the saved one`, async (t) => {
    const cwd = await temporaryDirectory(t);
    const run = (command, ...args) =>
      promisify(execFile)(command, args, { cwd });
    await writeFile(path.join(cwd, "package.json"), "{}");
    await run(
      "npm",
      "install",
      "--prefer-offline",
      "--ignore-scripts",
      "--no-audit",
      `ai@${ai}`,
      `@ai-sdk/react@${react}`,
      `react@${devDependencies.react}`,
    );
    // `useChat` runs the copy of `ai` that its own package depends on.
    const installed = path.join(cwd, "node_modules/@ai-sdk/react/package.json");
    const { dependencies } = JSON.parse(await readFile(installed, "utf8"));
    assert.equal(dependencies.ai, ai);
    await installClient(cwd);
    await writeFile(path.join(cwd, "main.mjs"), RELOADED);

    const gateway = await Gateway.start(t, { toml: CONFIG });
    const hub = new Hub("chat", gateway.connectionString);
    await hub.stream("room", () => ReadableStream.from(["Hel", "lo"]), {
      id: "ada:1",
    });
    const roles = ["webpubsub.joinLeaveGroup"];
    const url = await hub.clientUrl({ user: "ada", roles });
    const { stdout } = await run(process.execPath, "main.mjs", url);
    assert.equal(stdout, "ready Hello\n");
  });
}
