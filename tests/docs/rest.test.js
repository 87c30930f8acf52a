/**
 * The REST reference lists exactly the operations of the OpenAPI description and of the router.
 */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { page } from "../tools/js/pages.js";
import { repositoryFile } from "../tools/js/processes.js";

const HUB = "/api/hubs/{hub}";
/** A row with a method, a path, what the operation does, and its origin. */
const ROW = /^\| `([A-Z]+) (\/\S+)` \| \S.* \| (Azure|Oncewire) \|$/gm;

const REST = page("docs/reference/rest.md");
const rows = [...REST.prose.matchAll(ROW)].map(([, method, path, origin]) => ({
  operation: `${method} ${path.startsWith("/api/") ? path : HUB + path}`,
  origin,
}));
const listed = rows.map(({ operation }) => operation);

function source(file) {
  return readFileSync(repositoryFile(file), "utf8");
}

function describedOperations() {
  const operations = [];
  let path;
  for (const line of source("src/rest/openapi.yaml").split("\n")) {
    path = /^ {2}(\/\S*):$/.exec(line)?.[1] ?? path;
    const method = /^ {4}(get|head|post|put|patch|delete):$/.exec(line)?.[1];
    if (method) operations.push(`${method.toUpperCase()} ${path}`);
  }
  return operations;
}

/** Returns the operations below a hub, which are the rows of the router's table. */
function routedOperations() {
  const table = source("src/rest/route.rs").matchAll(
    /^ {4}([A-Z]+) +"(.+?)"/gm,
  );
  return [...table].map(([, method, path]) => `${method} ${HUB}/${path}`);
}

/** The router has names of its own for the placeholders. */
function withoutNames(operations) {
  return operations.map((one) => one.replace(/\{\w+\}/g, "{}")).toSorted();
}

test("the reference lists each operation of the OpenAPI description once, and the description itself", () => {
  const expected = [...describedOperations(), "GET /api/openapi.yaml"];
  assert.deepEqual(listed.toSorted(), expected.toSorted());
});

test("the reference lists each operation of the router once", () => {
  assert.deepEqual(
    withoutNames(listed.filter((operation) => operation.includes(HUB))),
    withoutNames(routedOperations()),
  );
});

test("the reference marks as many operations as Azure's as it says there are", () => {
  const [, count] = /all (\d+) operations of Azure/.exec(REST.prose);
  const ofAzure = rows.filter(({ origin }) => origin === "Azure");
  assert.equal(ofAzure.length, Number(count));
});
