/** The site in a real browser, under a path as on GitHub Pages. `site/build /oncewire/` must have run. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readdirSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";
import { after, test } from "node:test";

import axe from "axe-core";
import { chromium } from "playwright-core";

import { repositoryFile } from "../../tools/js/processes.js";
import { PATIENCE_MS } from "../../tools/js/waiting.js";
import { chromiumPath, FLAGS } from "../support/browser.js";
import { SEARCHES } from "./searches.js";

const express = createRequire(repositoryFile("tests/tools/js/"))("express");

const TARGET = process.env.CARGO_TARGET_DIR ?? repositoryFile("target");
const SITE = path.resolve(TARGET, "site");
const DESKTOP = { width: 1300, height: 900 };
const PHONE = { width: 390, height: 844 };

const FILES = readdirSync(SITE, { recursive: true });
const CHAPTERS = FILES.filter(
  (file) => file.endsWith(".html") && !/^(api\/|toc\.)/.test(file),
);

/** For each reference, a page with much on it, and a text that this page shows. */
const REFERENCES = {
  TypeScript: [
    "typescript/classes/oncewire-client_server.Hub.html",
    "clientUrl",
  ],
  Python: ["python/oncewire_client.html", "client_url"],
  Rust: ["rust/oncewire_client/struct.Client.html", "next_message"],
  REST: ["rest/index.html#/default/sendToGroup", "Responses"],
};

const app = express();
app.use("/oncewire", express.static(SITE));
app.use((_, response) =>
  response.status(404).sendFile("404.html", { root: SITE }),
);
const server = app.listen(0, "127.0.0.1");
await once(server, "listening");
const ROOT = `http://127.0.0.1:${server.address().port}/oncewire/`;
const browser = await chromium.launch({
  executablePath: chromiumPath(),
  args: FLAGS,
});

after(async () => {
  await browser.close();
  server.close();
});

/** Runs `use` with a new tab. Fails if the tab logs an error, or requests anything outside the site. */
async function withPage(options, use) {
  const page = await browser.newPage({
    viewport: DESKTOP,
    baseURL: ROOT,
    ...options,
  });
  page.setDefaultTimeout(PATIENCE_MS);
  const problems = [];
  page.on("pageerror", (error) => problems.push(`${page.url()}: ${error}`));
  page.on("console", (message) => {
    const { url } = message.location();
    if (message.type() !== "error" || url.endsWith("/no/such/page")) return;
    problems.push(`${url}: ${message.text()}`);
  });
  page.on("request", (request) => {
    if (!request.url().startsWith(ROOT))
      problems.push(`requested ${request.url()}`);
  });
  try {
    await use(page);
  } finally {
    await page.close();
  }
  assert.deepEqual(problems, []);
}

async function openReference(page, name) {
  const [file, text] = REFERENCES[name];
  await page.goto(`api/${file}`, { waitUntil: "networkidle" });
  await page.getByText(text).filter({ visible: true }).first().waitFor();
}

/** The start of the text of each matching element that is wider than its box. */
function overflowing(page, selector) {
  return page.$$eval(selector, (elements) =>
    elements
      .filter((element) => element.scrollWidth > element.clientWidth)
      .map((element) => element.textContent.trim().slice(0, 60)),
  );
}

async function violations(page) {
  await page.evaluate(axe.source);
  const result = await page.evaluate(() =>
    globalThis.axe.run({
      preload: false,
      runOnly: ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"],
    }),
  );
  return result.violations.flatMap(({ id, nodes }) =>
    nodes.map(({ target }) => `${id}: ${target}`),
  );
}

test("the site has none of the book's sources, and no other crate", () => {
  assert.deepEqual(
    FILES.filter(
      (file) => /\.(md|mjs|toml|lock)$/.test(file) && !file.includes("LICENSE"),
    ),
    [],
  );
  assert.deepEqual(readdirSync(path.join(SITE, "api/rust/src")), [
    "oncewire_client",
  ]);
});

test("each chapter fits a phone, and its code fits a desktop", async () => {
  assert.ok(CHAPTERS.includes("basics/quickstart.html"));
  await withPage({}, async (page) => {
    for (const file of CHAPTERS) {
      await page.setViewportSize(DESKTOP);
      await page.goto(file);
      await page.evaluate(() => document.fonts.ready);
      assert.deepEqual(await overflowing(page, "pre > code"), [], file);
      await page.setViewportSize(PHONE);
      await page.reload();
      assert.deepEqual(await overflowing(page, "html, .content"), [], file);
    }
  });
});

for (const name of Object.keys(REFERENCES)) {
  test(`the book and the ${name} reference link to each other`, async () => {
    await withPage({}, async (page) => {
      await page.goto("reference/api.html");
      await page
        .getByRole("link", { name: `Open the ${name} reference` })
        .click();
      await page.waitForURL(`${ROOT}api/${name.toLowerCase()}/**`, {
        waitUntil: "networkidle",
      });
      await page.goBack();
      await openReference(page, name);
      await page
        .getByRole("link", { name: "Oncewire documentation" })
        .first()
        .click();
      await page.waitForURL(`${ROOT}index.html`);
    });
  });

  test(`the ${name} reference fits a phone`, async () => {
    await withPage({ viewport: PHONE }, async (page) => {
      await openReference(page, name);
      assert.deepEqual(await overflowing(page, "html"), []);
    });
  });
}

for (const colorScheme of ["light", "dark"]) {
  for (const viewport of [DESKTOP, PHONE]) {
    test(`axe reports no violations of WCAG in the book, ${colorScheme}, at ${viewport.width} px`, async () => {
      await withPage({ colorScheme, viewport }, async (page) => {
        for (const name of [
          "index",
          "basics/quickstart",
          "basics/concepts",
          "basics/authentication",
          "tutorials/install",
          "reference/rest",
        ]) {
          await page.goto(`${name}.html`);
          assert.deepEqual(await violations(page), [], name);
        }
      });
    });
  }
}

test("the sidebar opens only the basics and the current part", async () => {
  await withPage({}, async (page) => {
    const openParts = page.locator(".sidebar details[open] > summary");
    await page.goto("index.html");
    assert.deepEqual(await openParts.allTextContents(), ["Basics"]);
    await page.locator("summary", { hasText: "Operations" }).press("Enter");
    await page.click(".sidebar a[href$='operations/tls.html']");
    await page.waitForURL("**/tls.html");
    assert.deepEqual(await openParts.allTextContents(), [
      "Basics",
      "Operations",
    ]);
  });
});

test("on a phone, the keyboard opens the sidebar", async () => {
  await withPage({ viewport: PHONE }, async (page) => {
    await page.goto("index.html");
    await page
      .getByRole("button", { name: "Toggle Table of Contents" })
      .press("Enter");
    await page.getByRole("button", { expanded: true }).waitFor();
    await page.click(".sidebar a[href$='faq.html']");
    await page.waitForURL("**/faq.html");
  });
});

test("a screenshot follows the chosen theme, rather than the system's", async () => {
  await withPage({ colorScheme: "light" }, async (page) => {
    await page.goto("tutorials/install.html");
    await page.click("#mdbook-theme-toggle");
    const themes = page.getByRole("menuitem");
    assert.deepEqual(await themes.allTextContents(), ["Auto", "Light", "Dark"]);
    await themes.last().click();
    await page.waitForFunction(() =>
      document.querySelector("picture img").currentSrc.endsWith("-dark.webp"),
    );
  });
});

test("the page for a wrong address leads back into the book", async () => {
  await withPage({}, async (page) => {
    await page.goto("no/such/page");
    await page.getByRole("link", { name: "Quickstart" }).click();
    await page.waitForURL(`${ROOT}basics/quickstart.html`);
  });
});

test("the search has the right section among its first three hits", async () => {
  await withPage({}, async (page) => {
    for (const [query, section] of Object.entries(SEARCHES)) {
      await page.goto("index.html");
      await page.click("#mdbook-search-toggle");
      await page.locator("#mdbook-searchbar").pressSequentially(query);
      await page.getByText(`for '${query}'`).waitFor();
      const hits = await page.$$eval("#mdbook-searchresults a", (links) =>
        links.slice(0, 3).map(({ pathname, hash }) => pathname + hash),
      );
      assert.ok(
        hits.includes(`/oncewire/${section}`),
        `${query}: ${hits.join(", ")}`,
      );
    }
  });
});
