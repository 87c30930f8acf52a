/**
 * No sample lets a browser or a service worker store a token. Either would reuse that of a user who has signed out.
 */
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

import { pages } from "../../../../tools/js/pages.js";
import { repositoryFile } from "../../../../tools/js/processes.js";

const GENERATED = /^(node_modules|dist|target|test|tests|\..*)$/;
const SOURCE = /\.([jt]sx?|mjs|py|rs|md|html)$/;

/** The start of a route in Express, Next.js, FastAPI, Flask, Python's `http.server`, ASP.NET, Spring or Go. */
const ROUTE =
  /(?=\b(?:app|router)\.(?:get|post|all|route|Map\w+)\(|function (?:GET|POST)\(|def do_[A-Z]+\(|@\w+Mapping|HandleFunc\()/;
const POST_ROUTE =
  /^(\w+\.(post|MapPost)\(|function POST\(|def do_POST\(|@PostMapping|HandleFunc\("POST )/;
const SIGNS = /clientUrl\(|client_url\(|client_?access_?(token|uri)\w*\(/i;

/** A call of `fetch` for a token, with its arguments, in which parentheses nest up to two deep. */
const FETCH = /(?:getUrl.*)?\bfetch\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*\)/g;
const ASKS = /getUrl|api\/url|"url"|negotiate/;

/** A request in a Python client's `get_url`. The lookahead spares most positions the slow lookbehind. */
const PYTHON_REQUEST =
  /\b(?=httpx|requests)(?<=def get_url\(\).*\n(?: .*\n)*? .*)(?:httpx|requests)\.\w+\(/g;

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
for (const { file, prose } of pages) samples.push({ file, text: prose });
for (const folder of ["examples", "web-demo", "clients", "packages"]) {
  for (const file of filesIn(folder)) {
    samples.push({ file, text: readFileSync(repositoryFile(file), "utf8") });
  }
}

/** Expects that `find` returns at least `count` pieces of the samples, and that each matches `pattern`. */
function assertEach(find, count, pattern) {
  const found = samples.flatMap(({ file, text }) =>
    find(text).map((piece) => ({ file, piece })),
  );
  assert.deepEqual(
    found.filter(({ piece }) => !pattern.test(piece)),
    [],
  );
  assert.ok(found.length >= count, `only ${found.length} were found`);
}

function tokenRoutesIn(text) {
  const routes = text.split(ROUTE).slice(1);
  return routes.filter((route) => SIGNS.test(route));
}

test("each route that gives out tokens is a POST", () => {
  assertEach(tokenRoutesIn, 9, POST_ROUTE);
});

test("each route that gives out tokens sends Cache-Control: no-store", () => {
  assertEach(tokenRoutesIn, 9, /cache-control.*no-store/i);
});

test("each fetch of a token is a POST", () => {
  const callsIn = (text) => text.match(FETCH) ?? [];
  const find = (text) => callsIn(text).filter((call) => ASKS.test(call));
  assertEach(find, 9, /method: "POST"/);
});

test("each request for a token in Python is a POST", () => {
  assertEach((text) => text.match(PYTHON_REQUEST) ?? [], 1, /\.post\(/);
});
