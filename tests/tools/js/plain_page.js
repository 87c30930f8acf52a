/** The code of the tutorial "Plain WebSocket without an SDK", for its test in a browser and for its conformance adapter. */
import assert from "node:assert/strict";

import { page } from "./pages.js";

export const tutorial = page("docs/tutorials/plain-page.md");

const JSON_LINES = /(?<=\/\/ The encoding\n)(.+\n){3}/;

/** Returns the HTML file in `encoding`, which is "json" or "protobuf". */
export function htmlOf(encoding) {
  const html = tutorial.block("html");
  if (encoding === "json") return html;
  assert.match(html, JSON_LINES);
  return html.replace(JSON_LINES, () => tutorial.block("js", "protobuf.load"));
}
