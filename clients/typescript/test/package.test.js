/** The package as a user gets it. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import {
  cp,
  lstat,
  mkdir,
  readFile,
  symlink,
  writeFile,
} from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";

import { build } from "esbuild";
import * as exported from "oncewire-client";

import { page } from "../../../tests/tools/js/pages.js";
import { temporaryDirectory } from "./support/scene.js";

const root = fileURLToPath(new URL("..", import.meta.url));

test("gzipped, the build for browsers has at most 51.6 KB, and that for Node.js 53.9 KB", async () => {
  const builds = [
    { name: "browser.js", bytesMax: 51_600 },
    { name: "node.js", bytesMax: 53_900 },
  ];
  for (const { name, bytesMax } of builds) {
    const { length } = gzipSync(await readFile(path.join(root, "dist", name)));
    assert.ok(length <= bytesMax, `${name} has ${length} bytes`);
  }
});

test("gzipped, the client adds at most 50 KB to an application for browsers", async () => {
  const { outputFiles } = await build({
    stdin: {
      contents: 'export { OncewireClient } from "oncewire-client";',
      resolveDir: root,
    },
    platform: "browser",
    format: "esm",
    bundle: true,
    minify: true,
    write: false,
  });
  const { length } = gzipSync(outputFiles[0].contents);
  assert.ok(length <= 50_000, `the bundle has ${length} bytes`);
});

test("the package exports only classes and stores", () => {
  const others = Object.keys(exported).filter((name) => !/^[A-Z]/.test(name));
  assert.deepEqual(others, ["fileStore", "memoryStore", "sessionStore"]);
});

test("the minified build for Node.js keeps the names of its classes", () => {
  for (const [name, value] of Object.entries(exported)) {
    if (/^[A-Z]/.test(name)) assert.equal(value.name, name);
  }
});

test("the guide's commands install a copy from a fresh clone, with types", async (t) => {
  const directory = await temporaryDirectory(t);
  const application = path.join(directory, "application");
  await cp(root, path.join(directory, "oncewire/clients/typescript"), {
    recursive: true,
    filter: (file) => !["node_modules", "dist"].includes(path.basename(file)),
  });
  await mkdir(application);
  const manifest = path.join(application, "package.json");
  await writeFile(manifest, "{}");
  await writeFile(
    path.join(application, "main.ts"),
    `import { fileStore, type Message, OncewireClient } from "oncewire-client";
     const client = new OncewireClient({ getUrl: () => "ws://localhost", store: fileStore("store") });
     export const textOf = (message: Message): string | undefined => message.data.text;
     // @ts-expect-error A payload is of one kind.
     export const wrong = () => client.publish("group", { text: "a", json: 1 });
     console.log(client.outstanding);`,
  );
  await writeFile(
    path.join(application, "types.ts"),
    `import type { OncewireClient } from "oncewire-client";
     import { useMessages } from "oncewire-client/react";
     import { Hub } from "oncewire-client/server";
     type Place = { lat: number };
     /** It accepts neither \`any\` nor another type. */
     declare function isPlace<T extends Place | undefined>(json: T, ...ifAny: 0 extends 1 & T ? [never] : []): void;
     export async function sign(hub: Hub, user?: string) {
       await hub.clientUrl({ user: "ada" });
       await hub.clientUrl({ roles: [] });
       // @ts-expect-error The user may be missing.
       await hub.clientUrl({ user });
     }
     export async function read(client: OncewireClient) {
       for await (const { data } of client.group<Place>("a", { rewind: 1 })) isPlace(data.json);
       for await (const { data } of client.messages<Place>()) isPlace(data.json);
       for await (const { data } of client.subscribe<Place>("a")) isPlace(data.json);
       await client.work<Place>("a", ({ data }) => isPlace(data.json));
       isPlace((await client.invoke<Place>("a", { text: "" })).data?.json);
       for (const { data } of useMessages<Place>("a").messages) isPlace(data?.json);
       const [stored] = (await new Hub("chat").history<Place>("a")).value;
       if (stored.dataType === "json") isPlace(stored.data);
       for await (const { data } of client.group("a")) console.log(data.json.anything);
     }`,
  );
  const run = (command, ...args) =>
    promisify(execFile)(command, args, { cwd: application }).catch((error) =>
      assert.fail(`${error.message}${error.stdout}`),
    );
  const install = page("docs/clients/oncewire-typescript.md").block(
    "sh",
    "npm install",
  );
  const settings = "npm_config_prefer_offline=true npm_config_audit=false";
  await run("sh", "-euc", `export ${settings}\n${install}`);
  // Turbopack, the bundler of Next.js, follows no link out of the project.
  const installed = await lstat(`${application}/node_modules/oncewire-client`);
  assert.ok(installed.isDirectory());
  // Scanners find a vulnerable version of `ws` only if it is a package of its own.
  await lstat(`${application}/node_modules/ws/package.json`);
  // In an existing project, `npm init` would add "type": "commonjs", and Turbopack would then refuse each import.
  const fields = JSON.parse(await readFile(manifest, "utf8"));
  assert.deepEqual(Object.keys(fields), ["dependencies"]);
  await writeFile(manifest, JSON.stringify({ ...fields, type: "module" }));
  // An application that uses the hooks has React's types.
  await mkdir(`${application}/node_modules/@types`);
  const types = "node_modules/@types/react";
  await symlink(path.join(root, types), path.join(application, types));
  await run(
    process.execPath,
    path.join(root, "node_modules/typescript/bin/tsc"),
    "--strict",
    "--module",
    "nodenext",
    "main.ts",
    "types.ts",
  );
  assert.equal((await run(process.execPath, "main.js")).stdout, "0\n");
});

test("the README's samples are those of the guide, which run as tests", async () => {
  const [readme, guide] = await Promise.all(
    ["README.md", "../../docs/clients/oncewire-typescript.md"].map((file) =>
      readFile(path.join(root, file), "utf8"),
    ),
  );
  const blocks = readme.match(/^```(js|sh)\n.*?^```$/gms);
  assert.ok(blocks.length > 0);
  for (const block of blocks) assert.ok(guide.includes(block), block);
});
