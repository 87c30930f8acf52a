/** The folders of `src` are the layers that the README lists, lowest first. */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";

const read = (file) =>
  readFileSync(new URL(`../${file}`, import.meta.url), "utf8");

const LAYERS = [...read("README.md").matchAll(/^\| `(\w+\/|\*\.ts)` \|/gm)].map(
  ([, name]) => name,
);

/** `file` is relative to `src`. */
function heightOf(file) {
  const layer = /^\w+\//.exec(file)?.[0] ?? "*.ts";
  assert.ok(LAYERS.includes(layer), `the README lacks ${layer}`);
  return LAYERS.indexOf(layer);
}

test("no file imports from a higher layer", () => {
  const source = new URL("../src", import.meta.url);
  const files = readdirSync(source, { recursive: true });
  const upward = [];
  for (const file of files.filter((name) => name.endsWith(".ts"))) {
    const height = heightOf(file);
    const imports = read(`src/${file}`).matchAll(
      /(?:from |import[ (])"(\..*?)"/g,
    );
    for (const [, relative] of imports) {
      const imported = path.join(path.dirname(file), relative);
      if (heightOf(imported) > height) upward.push(`${file}: ${imported}`);
    }
  }
  assert.deepEqual(upward, []);
});
