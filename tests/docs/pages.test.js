/**
 * The documentation's links lead somewhere, and what it lists agrees with the code.
 */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { ACCESS_KEY, Gateway } from "../tools/js/gateway.js";
import { otherPages, page, pages } from "../tools/js/pages.js";
import { repositoryFile } from "../tools/js/processes.js";
import { Reader } from "../tools/js/reader.js";

const BOOK = pages.filter(({ file }) => file.startsWith("docs/"));

/** What fits into a code block of the site, on a desktop. */
const CODE_COLUMNS_MAX = 84;
const TAB_COLUMNS = 4;

/** The first group of each match. */
function all(pattern, text) {
  return [...text.matchAll(pattern)].map(([, found]) => found);
}

/** The links of a page that stay in the repository. */
function links({ file, prose }) {
  const relative = all(/(?:\]\(| src(?:set)?=")([^)"]+)/g, prose).filter(
    (link) => !/^https?:/.test(link),
  );
  return relative.map((link) => {
    const [name, anchor] = link.split("#");
    return {
      link,
      anchor,
      target: name ? path.join(path.dirname(file), name) : file,
    };
  });
}

/** The anchors that GitHub and mdBook give to a page's headings, and those that it sets itself. */
function anchors({ prose }) {
  const ofHeadings = all(/^#+ (.*)$/gm, prose).map((heading) =>
    heading
      .toLowerCase()
      .replace(/[^\w -]/g, "")
      .replaceAll(" ", "-"),
  );
  return [...ofHeadings, ...all(/<a id="([^"]+)">/g, prose)];
}

/** Fails for names that the text does not have in backticks. */
function assertNamed(text, names, where) {
  assert.notEqual(names.length, 0, `nothing to look for in ${where}`);
  const missing = names.filter(
    (name) => !new RegExp(`\`${name}[\`{]`).test(text),
  );
  assert.equal(missing.length, 0, `missing in ${where}: ${missing.join(", ")}`);
}

test("each link leads to a file and a heading that exist", () => {
  const broken = [];
  for (const from of [...pages, ...otherPages]) {
    for (const { link, target, anchor } of links(from)) {
      if (!existsSync(repositoryFile(target))) {
        broken.push(`${from.file}: ${link} does not exist`);
      } else if (anchor && !anchors(page(target)).includes(anchor)) {
        broken.push(`${from.file}: ${link} has no such heading`);
      }
    }
  }
  assert.deepEqual(broken, []);
});

test("no link of the book leaves docs/, because the site has nothing else", () => {
  for (const from of BOOK) {
    for (const { link, target } of links(from))
      assert.ok(target.startsWith("docs/"), `${from.file}: ${link}`);
  }
});

test("no line of a code block is so long that the site cuts it off", () => {
  const long = [];
  for (const { file, blocks } of pages) {
    for (const line of blocks.flatMap(({ text }) => text.split("\n"))) {
      const shown = line.replaceAll("\t", " ".repeat(TAB_COLUMNS));
      if (shown.length > CODE_COLUMNS_MAX) long.push(`${file}: ${line}`);
    }
  }
  assert.deepEqual(long, []);
});

test("each source file that a page names exists", () => {
  const internals = ["core/GLOSSARY.md", "core/README.md", "tests/README.md"];
  for (const { file, prose } of [...pages, ...internals.map(page)]) {
    for (const named of all(
      /`((?:src|protocol|tests|web-demo|docs)\/[\w./-]+)`/g,
      prose,
    )) {
      assert.ok(
        existsSync(repositoryFile(named)),
        `${file}: ${named} does not exist`,
      );
    }
  }
});

test("the summary lists each page", () => {
  const listed = [
    "README.md",
    "docs/SUMMARY.md",
    ...links(page("docs/SUMMARY.md")).map(({ target }) => target),
  ];
  assert.deepEqual(listed.toSorted(), pages.map(({ file }) => file).toSorted());
});

test("the README has fewer than 1,700 words, as `wc -w` counts them", () => {
  const text = readFileSync(repositoryFile("README.md"), "utf8");
  const words = text.match(/\S+/g).length;
  assert.ok(words < 1700, `it has ${words}`);
});

test("no code block escapes testing through its indentation or fence", () => {
  assert.deepEqual(
    pages.filter(({ prose }) => /```|~~~/.test(prose)).map(({ file }) => file),
    [],
  );
});

test("each TOML block is a valid configuration", async (t) => {
  const reader = await Reader.start(t);
  for (const { file, blocks } of pages) {
    for (const { text } of blocks.filter(
      ({ language, excuse }) => language === "toml" && !excuse,
    )) {
      await reader.paste("oncewire.toml", text.replaceAll("…", ACCESS_KEY));
      const env = Object.fromEntries(
        ["ONCEWIRE_ACCESS_KEY", ...all(/\{env:(\w+)\}/g, text)].map((name) => [
          name,
          ACCESS_KEY,
        ]),
      );
      // `token` checks the file as `serve` does, and connects to nothing that the file names.
      await reader
        .run(
          `oncewire token --hub chat --config oncewire.toml # from ${file}`,
          { env },
        )
        .done();
    }
  }
});

test("the configuration and command line references match the generated output", async () => {
  await promisify(execFile)(process.execPath, [
    repositoryFile("docs/reference/generate.mjs"),
    "--check",
  ]);
});

test("the table of errors has each error name and close code", () => {
  const { file, prose } = page("docs/reference/errors.md");
  const source = (name) =>
    readFileSync(repositoryFile(`protocol/src/wire/${name}`), "utf8");
  assertNamed(prose, all(/Self::\w+ => "(\w+)"/g, source("error.rs")), file);
  assertNamed(prose, all(/^ +\w+ = (\d{4}),$/gm, source("close.rs")), file);
});

test("each metric that a gateway serves is documented", async (t) => {
  const gateway = await Gateway.start(t, { toml: "metrics = true" });
  const metrics = await (await fetch(`${gateway.endpoint}/metrics`)).text();
  const names = [...metrics.matchAll(/^# TYPE (\w+) (\w+)/gm)].map(
    ([, name, type]) =>
      name + ({ counter: "_total", info: "_info" }[type] ?? ""),
  );
  const { file, prose } = page("docs/reference/metrics.md");
  assertNamed(prose, names, file);
});
