/** The package in the common bundlers. A bundle for Node.js runs in a folder without any packages. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";

import commonjs from "@rollup/plugin-commonjs";
import { nodeResolve } from "@rollup/plugin-node-resolve";
import * as esbuild from "esbuild";
import { rollup } from "rollup";
import * as vite from "vite";
import webpack from "webpack";

import { installClient } from "../../../clients/typescript/test/support/install.js";
import {
  temporaryDirectory,
  urlOf,
} from "../../../clients/typescript/test/support/scene.js";
import { Gateway } from "../../tools/js/gateway.js";

/** `ws` masks a message of this length with its optional native helper, which a bundler may replace by a stub. */
const TEXT = "x".repeat(500);

const WORKER = `
import { OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

async function main(url, text) {
  if ("require" in globalThis) throw new Error("the client has left a global");
  const client = new OncewireClient({ getUrl: () => url });
  await client.start();
  const group = client.group(new Hub("chat").constructor.name + client.connectionId);
  await client.publish(group.name, { text });
  for await (const { data } of group) {
    console.log(data.text);
    break;
  }
  await client.close();
}
main(...globalThis.process.argv.slice(2));`;

/** Each bundles the file `entry` into the file `output`. */
const BUNDLERS = {
  async esbuild({ entry, output, platform, format }) {
    await esbuild.build({
      entryPoints: [entry],
      outfile: output,
      bundle: true,
      platform,
      format,
    });
  },

  async webpack({ entry, output, platform, format }) {
    const module = format === "esm";
    const stats = await promisify(webpack)({
      mode: "production",
      entry,
      target: platform === "node" ? "node26" : "web",
      output: {
        path: path.dirname(output),
        filename: path.basename(output),
        module,
      },
      experiments: { outputModule: module },
      optimization: { minimize: false },
    });
    assert.ok(!stats.hasErrors(), stats.toString("errors-only"));
  },

  async Rollup({ entry, output, platform, format }) {
    const options =
      platform === "node"
        ? { exportConditions: ["node"], preferBuiltins: true }
        : { browser: true };
    const bundle = await rollup({
      input: entry,
      plugins: [nodeResolve(options), commonjs()],
    });
    await bundle.write({ file: output, format });
  },

  async Vite({ entry, output, platform, format }) {
    await vite.build({
      root: path.dirname(entry),
      logLevel: "error",
      ssr: { noExternal: true },
      build: {
        ssr: platform === "node",
        outDir: path.dirname(output),
        minify: false,
        rolldownOptions: {
          input: entry,
          output: { format, entryFileNames: path.basename(output) },
        },
      },
    });
  },
};

const gateway = await Gateway.start({ after });
const application = await temporaryDirectory({ after });
const entry = path.join(application, "worker.mjs");
await installClient(application);
await writeFile(entry, WORKER);

for (const [name, bundle] of Object.entries(BUNDLERS)) {
  for (const [format, extension] of [
    ["esm", "mjs"],
    ["cjs", "cjs"],
  ]) {
    test(`${name} bundles a worker for Node.js as ${format}`, async (t) => {
      const output = path.join(await temporaryDirectory(t), `out.${extension}`);
      await bundle({ entry, output, platform: "node", format });
      const args = [output, await urlOf(gateway), TEXT];
      const { stdout } = await promisify(execFile)(process.execPath, args);
      assert.equal(stdout, `${TEXT}\n`);
    });
  }

  test(`${name} bundles a page without ws or a module of Node.js`, async (t) => {
    const output = path.join(await temporaryDirectory(t), "out.mjs");
    await bundle({ entry, output, platform: "browser", format: "esm" });
    const code = await readFile(output, "utf8");
    assert.match(code, /new WebSocket\(/);
    assert.doesNotMatch(code, /Sec-WebSocket-Key|ws does not work|["']node:/);
  });
}
