/**
 * What the tests of several pages' samples share.
 */
import assert from "node:assert/strict";
import { mkdir, symlink } from "node:fs/promises";
import path from "node:path";

import { page } from "../../tools/js/pages.js";
import { python, repositoryFile } from "../../tools/js/processes.js";
import { dev, Reader } from "../../tools/js/reader.js";

const JAVASCRIPT = page("docs/clients/azure-javascript.md");
const PYTHON = page("docs/clients/azure-python.md");

/** Sets up a reader who has installed the SDKs and pasted the clients and servers of both languages. */
export async function withPrograms(t) {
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

/** Sets up a reader of the guides, who runs `dev` and has installed our clients and the official one. */
export async function withOurClients(t, toml) {
  const reader = await Reader.start(t);
  const modules = path.join(reader.folder, "node_modules");
  await mkdir(path.join(modules, "@azure"), { recursive: true });
  await symlink(
    repositoryFile("clients/typescript"),
    path.join(modules, "oncewire-client"),
  );
  await symlink(
    repositoryFile("tests/tools/js/node_modules/@azure/web-pubsub-client"),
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

/** Fails unless `actual` has all properties of `expected`, at any depth. */
export function assertIncludes(actual, expected) {
  for (const [name, value] of Object.entries(expected)) {
    if (typeof value === "object") assertIncludes(actual[name], value);
    else assert.equal(actual[name], value, name);
  }
}
