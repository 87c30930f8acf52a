/** The package in a TypeScript server that is compiled to CommonJS. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { installClient } from "../../../clients/typescript/test/support/install.js";
import { repositoryFile } from "../../tools/js/processes.js";

const SERVER = `
  import { OncewireClient } from "oncewire-client";
  import { Hub } from "oncewire-client/server";
  import { useMessages } from "oncewire-client/react";
  // @ts-expect-error The types are not \`any\`.
  export const wrong = () => new Hub(1);
  export function close(client: OncewireClient) { client.close(); }
  console.log(Hub.name, OncewireClient.name, useMessages.name);`;

/** An ES module that passes its client to the CommonJS one. That compiles only if both have the same class. */
const MODULE = `
  import { OncewireClient } from "oncewire-client";
  import { close } from "./server.js";
  close(new OncewireClient({ getUrl: () => "ws://localhost" }));`;

const tool = (name) =>
  repositoryFile(`tests/clients/hosts/node_modules/.bin/${name}`);

/** Runs a program in `folder`, and returns its output. Fails with that output unless the program succeeds. */
async function run(folder, program, ...args) {
  try {
    return (await promisify(execFile)(program, args, { cwd: folder })).stdout;
  } catch (error) {
    assert.fail(`${error.message}${error.stdout}`);
  }
}

/** A folder that has a copy of the client, and finds the other packages above it. */
async function applicationFolder(t) {
  const folder = await mkdtemp(
    repositoryFile("tests/clients/hosts/application-"),
  );
  t.after(() => rm(folder, { recursive: true, force: true, maxRetries: 10 }));
  await writeFile(path.join(folder, "package.json"), "{}");
  await installClient(folder);
  return folder;
}

for (const [module, files] of [
  ["commonjs", ["server.ts"]],
  ["node16", ["server.ts", "module.mts"]],
]) {
  test(`a server with "module": "${module}" compiles and runs`, async (t) => {
    const folder = await applicationFolder(t);
    await writeFile(path.join(folder, "server.ts"), SERVER);
    await writeFile(path.join(folder, "module.mts"), MODULE);
    const compilerOptions = {
      module,
      target: "es2022",
      strict: true,
      skipDefaultLibCheck: true,
      types: [],
      paths: {
        react: [
          "../../../../clients/typescript/node_modules/@types/react/index.d.ts",
        ],
      },
    };
    const project = JSON.stringify({ compilerOptions, files });
    await writeFile(path.join(folder, "tsconfig.json"), project);
    await run(folder, tool("tsc"));
    // With this flag, `require` loads no ES module, and so gets the CommonJS build.
    for (const flags of [[], ["--no-experimental-require-module"]]) {
      const output = await run(folder, process.execPath, ...flags, "server.js");
      assert.equal(output, "Hub OncewireClient useMessages\n");
    }
  });
}

test("publint and attw find no fault in any entry point of the archive", async (t) => {
  const folder = await applicationFolder(t);
  const client = path.join(folder, "node_modules/oncewire-client");
  // The copy is built already, but `npm pack` would run its `prepare`.
  await run(client, "npm", "pkg", "delete", "scripts");
  const archive = (await run(folder, "npm", "pack", client)).trim();
  await run(folder, tool("publint"), "--strict", archive);
  await run(folder, tool("attw"), "--no-definitely-typed", archive);
});
