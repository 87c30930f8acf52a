/**
 * No sample lets a browser store a token. On Back, it would reuse that of a user who has signed out.
 */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import { pages } from "../support/pages.js";
import { repositoryFile } from "../support/processes.js";

const GENERATED = /^(node_modules|dist|target|test|tests|\..*)$/;
const SOURCE = /\.([jt]sx?|mjs|py|md|html)$/;

/** The start of a route in Express, Next.js, FastAPI, Flask, ASP.NET, Spring or Go. */
const ROUTE =
  /(?=\b(?:app|router)\.(?:get|post|route|Map\w+)\(|function (?:GET|POST)\(|@\w+Mapping|HandleFunc\()/;
const SIGNS = /clientUrl\(|client_url\(|client_?access_?(token|uri)\w*\(/i;

/** A call of `fetch` for a token, with its arguments, in which parentheses nest up to two deep. */
const FETCH = /(?:getUrl.*)?\bfetch\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)/g;
const ASKS = /getUrl|api\/url|negotiate/;

function* filesIn(folder) {
  const entries = readdirSync(repositoryFile(folder), { withFileTypes: true });
  for (const entry of entries) {
    const file = `${folder}/${entry.name}`;
    if (GENERATED.test(entry.name)) continue;
    if (entry.isDirectory()) yield* filesIn(file);
    else if (SOURCE.test(file)) yield file;
  }
}

const samples = pages.flatMap(({ file, blocks }) =>
  blocks.map(({ text }) => ({ file, text })),
);
for (const folder of ["examples", "web-demo", "clients", "packages"]) {
  for (const file of filesIn(folder)) {
    samples.push({ file, text: readFileSync(repositoryFile(file), "utf8") });
  }
}

/** Expects that `find` returns at least `count` pieces of the samples, and that each matches `pattern`. */
function assertEach(find, count, pattern) {
  const found = samples.flatMap(({ file, text }) =>
    find(text).map((piece) => `${file}: ${piece}`),
  );
  assert.deepEqual(
    found.filter((piece) => !pattern.test(piece)),
    [],
  );
  assert.ok(found.length >= count, `only ${found.length} were found`);
}

test("each route that gives out tokens sends Cache-Control: no-store", () => {
  const routesIn = (text) => text.split(ROUTE).slice(1);
  const find = (text) => routesIn(text).filter((route) => SIGNS.test(route));
  assertEach(find, 7, /cache-control.*no-store/i);
});

test("each fetch of a token asks for no-store", () => {
  const callsIn = (text) => text.match(FETCH) ?? [];
  const find = (text) => callsIn(text).filter((call) => ASKS.test(call));
  assertEach(find, 6, /cache: "no-store"/);
});
