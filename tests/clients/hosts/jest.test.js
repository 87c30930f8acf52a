/** The package in an application that Jest tests without any configuration. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cp, mkdtemp, rm, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { installClient } from "../../../clients/typescript/test/support/install.js";
import { urlOf } from "../../../clients/typescript/test/support/scene.js";
import { Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { PATIENCE_MS } from "../../tools/js/waiting.js";

const JEST = repositoryFile(
  "tests/clients/hosts/node_modules/jest/bin/jest.js",
);

const FORMATS = {
  CommonJS: {
    extension: "js",
    text: 'require("./cases.cjs")(require);',
    flags: [],
  },
  ESM: {
    extension: "mjs",
    text: 'import cases from "./cases.cjs"; cases((name) => import(name));',
    flags: ["--experimental-vm-modules"],
  },
};

/** A folder that has a copy of the client, and finds the other packages above it. */
async function applicationFolder(t) {
  const folder = await mkdtemp(
    repositoryFile("tests/clients/hosts/application-"),
  );
  t.after(() => rm(folder, { recursive: true, force: true, maxRetries: 10 }));
  await writeFile(path.join(folder, "package.json"), "{}");
  await cp(repositoryFile("tests/clients/hosts/jest"), folder, {
    recursive: true,
  });
  await installClient(folder);
  return folder;
}

for (const [format, { extension, text, flags }] of Object.entries(FORMATS)) {
  test(`Jest loads each entry point as ${format}, with and without jsdom`, async (t) => {
    const gateway = await Gateway.start(t);
    const folder = await applicationFolder(t);
    for (const environment of ["node", "jsdom"]) {
      await writeFile(
        path.join(folder, `${environment}.test.${extension}`),
        `/** @jest-environment ${environment} */\n${text}`,
      );
    }
    const { stdout } = await promisify(execFile)(
      process.execPath,
      [
        ...flags,
        JEST,
        "--runInBand",
        "--json",
        "--forceExit",
        `--testTimeout=${PATIENCE_MS}`,
      ],
      {
        cwd: folder,
        env: {
          ...process.env,
          CLIENT_URL: await urlOf(gateway, { userId: "zoë" }),
          ONCEWIRE_CONNECT: gateway.connectionString,
        },
      },
    );
    assert.equal(JSON.parse(stdout).numPassedTestSuites, 2);
  });
}
