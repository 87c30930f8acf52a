import { readFileSync } from "node:fs";

import { repositoryFile } from "../../tools/js/processes.js";

const PAGE = "docs/reference/client-specification.md";
const RULE = /^- \*\*(\d+\.\d+)\*\* (.*)$/gm;

/** Returns, by number, the text of each rule in the specification for clients. */
export function readRules() {
  const page = readFileSync(repositoryFile(PAGE), "utf8");
  const rules = new Map();
  for (const [, number, markdown] of page.matchAll(RULE)) {
    const text = markdown
      .replace(/<a id=.*?<\/a>/, "")
      .replace(/\[(.*?)\]\(.*?\)/g, "$1");
    rules.set(number, text);
  }
  return rules;
}
