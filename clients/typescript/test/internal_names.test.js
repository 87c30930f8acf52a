/** The names that the minified builds shorten. */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import * as exported from "oncewire-client";

import { INTERNAL_NAMES, PART_NAMES } from "../internal_names.js";

const SOURCE = new URL("../src/", import.meta.url);

/** Joins the files of `src` whose path matches. */
function sourceOf(pattern) {
  return readdirSync(SOURCE, { recursive: true })
    .filter((file) => file.endsWith(".ts") && pattern.test(file))
    .map((file) => readFileSync(new URL(file, SOURCE), "utf8"))
    .join("\n");
}

const core = sourceOf(/^(?!(react|ai|server)\/)/);
const hooks = sourceOf(/^(react|ai)\//);

function namesIn(source, patternOf) {
  return INTERNAL_NAMES.filter((name) =>
    new RegExp(patternOf(name), "m").test(source),
  );
}

test("each shortened name is that of a method or getter", () => {
  const declaration = (name) => `^  (async |get |\\*)?${name}[(<]`;
  assert.deepEqual(namesIn(core, declaration), INTERNAL_NAMES);
});

test("no shortened name is that of data, which could be stored or sent", () => {
  const field = (name) => `\\b${name}\\??: [^(]|^  ${name} = |"${name}"`;
  assert.deepEqual(namesIn(core, field), []);
});

test("a field with the shortened name of a part holds only that part", () => {
  for (const name of PART_NAMES) {
    const type = name[0].toUpperCase() + name.slice(1);
    assert.ok(core.includes(`readonly ${name}`), `no field ${name}`);
    const part = `(new )?\\w*${type}\\b|this\\.${name},`;
    const other = new RegExp(`^ +(readonly )?${name}\\??: (?!${part}).*`, "gm");
    assert.deepEqual(core.match(other), null);
  }
});

test("the hooks, which are a bundle of their own, use no shortened name", () => {
  const word = (name) => `\\b${name}\\b`;
  assert.deepEqual(namesIn(hooks, word), []);
});

test("the members of the exported classes keep their names", () => {
  const shortest = Object.values(exported)
    .flatMap(({ prototype }) => Object.getOwnPropertyNames(prototype ?? {}))
    .filter((name) => name.length <= 2);
  assert.deepEqual(shortest, ["on"]);
});
