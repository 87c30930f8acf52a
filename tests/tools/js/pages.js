/**
 * The README and the pages in docs/, and the code blocks in them. It remembers which blocks a test has asked for.
 */
import assert from "node:assert/strict";
import { existsSync, readdirSync, readFileSync } from "node:fs";

import { repositoryFile } from "./processes.js";

const BLOCK = /^(<!-- not run: [^\n]+ -->\n)?```(\w*)\n(.*?)^```$/gms;

class Page {
  #taken = new Set();

  constructor(file) {
    this.file = file;
    const markdown = readFileSync(repositoryFile(file), "utf8");
    this.blocks = [...markdown.matchAll(BLOCK)].map(
      ([, excuse, language, text]) => ({ excuse, language, text }),
    );
    /** The page without its code blocks. */
    this.prose = markdown.replace(BLOCK, "");
  }

  /** The text of the one block of this language that holds all these words. */
  block(language, ...words) {
    const found = this.blocks.filter(
      (one) =>
        one.language === language &&
        words.every((word) => one.text.includes(word)),
    );
    assert.equal(
      found.length,
      1,
      `${this.file} has one block of ${language} with ${words.join(", ")}`,
    );
    this.#taken.add(found[0]);
    return found[0].text;
  }

  /** The blocks that need a test but have none. tests/docs/pages.test.js checks all TOML. */
  leftOut() {
    const needsTest = ({ excuse, language }) =>
      !excuse && !["text", "toml"].includes(language);
    return this.blocks
      .filter((one) => needsTest(one) && !this.#taken.has(one))
      .map(({ text }) => `${this.file}: ${text}`);
  }
}

const inDocs = readdirSync(repositoryFile("docs"), { recursive: true }).filter(
  (file) => file.endsWith(".md"),
);
export const pages = ["README.md", ...inDocs.map((file) => `docs/${file}`)].map(
  (file) => new Page(file),
);

/** The READMEs of a folder and of the folders directly inside it. */
function readmesOf(folder) {
  const inside = readdirSync(repositoryFile(folder));
  const files = inside.map((name) => `${folder}/${name}/README.md`);
  files.push(`${folder}/README.md`);
  return files.filter((file) => existsSync(repositoryFile(file)));
}

/** The Markdown files that are not part of the book. Their links are tested, but their code blocks are not. */
export const otherPages = [
  "CONTRIBUTING.md",
  "RELEASING.md",
  "SECURITY.md",
  "core/GLOSSARY.md",
  "core/README.md",
  ...["clients", "examples", "packages", "tests", "web-demo"].flatMap(
    readmesOf,
  ),
].map((file) => new Page(file));

/** The page with this path in the repository. */
export function page(file) {
  return (
    [...pages, ...otherPages].find((one) => one.file === file) ??
    assert.fail(`there is no page ${file}`)
  );
}
