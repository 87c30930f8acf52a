/** What examples/order-tracking promises about its own code. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";

const FOLDER = repositoryFile("examples/order-tracking");
const MARKUP = /^app\/(layout\.jsx|map\.jsx|markup\.jsx|style\.css)$/;
const SIMULATION = /^simulation\//;
const TOOLING = /^(README\.md|run|launcher\.js|\.npmrc|package(-lock)?\.json)$/;

const FILES = execFileSync(
  "git",
  ["ls-files", "--cached", "--others", "--exclude-standard"],
  { cwd: FOLDER, encoding: "utf8" },
)
  .trim()
  .split("\n");
const APPLICATION = FILES.filter(
  (file) => ![MARKUP, SIMULATION, TOOLING].some((kind) => kind.test(file)),
);

const read = (file) => readFileSync(path.join(FOLDER, file), "utf8");
const linesOf = (files) =>
  files
    .flatMap((file) => read(file).split("\n"))
    .filter((line) => line.trim() !== "");
const matching = (files, pattern) =>
  linesOf(files).filter((line) => pattern.test(line));

// The step `lint` checks that Prettier has formatted them.
test("the application has at most 180 lines that are not blank, of at most 80 characters", (t) => {
  const { length } = linesOf(APPLICATION);
  t.diagnostic(`${length} lines in ${APPLICATION.join(", ")}`);
  assert.ok(length <= 180, `${length} lines`);
  assert.deepEqual(matching(APPLICATION, /.{81}|prettier-ignore/), []);
});

test("the application repeats no call, and never asks whether it is connected", () => {
  const retries = /\b(try|while|setTimeout|attempts?|retry|retries)\b/;
  const status =
    /connected|connecting|onLine|client\??\.(status|on)\b|status.*useConnection/;
  assert.deepEqual(matching(APPLICATION, retries), []);
  assert.deepEqual(matching(APPLICATION, status), []);
});

test("the markup has no state and does no I/O", () => {
  const markup = FILES.filter((file) => MARKUP.test(file));
  const logic =
    /\buse[A-Z]|fetch|async|oncewire|database|document\.|window\.|setInterval|setTimeout/;
  assert.deepEqual(matching(markup, logic), []);
});

test("the application takes only a GPS and a mail provider from the simulation, and neither knows the shop", () => {
  const imported = linesOf(APPLICATION).flatMap(
    (line) => line.match(/simulation\/\w+\.js/) ?? [],
  );
  assert.deepEqual(imported.toSorted(), [
    "simulation/gps.js",
    "simulation/mail.js",
  ]);
  assert.deepEqual(
    matching(
      [...imported, "simulation/town.js"],
      /oncewire|fetch|DATABASE|"\.\.\//,
    ),
    [],
  );
});

test("each sample of the tutorial is a part of the application", () => {
  const { blocks } = page("docs/tutorials/order-tracking.md");
  const samples = blocks.filter(({ language }) => language !== "sh");
  const sources = APPLICATION.map(read);
  const strays = samples.filter(
    ({ text }) => !sources.some((source) => source.includes(text)),
  );
  assert.deepEqual(strays, []);
  assert.equal(
    blocks.length - samples.length,
    1,
    "shop.test.js runs the one command",
  );
});

test("the hub remembers the ids of the outbox's rows for a day", () => {
  assert.match(read("oncewire.toml"), /^message_id_window_seconds = 86400$/m);
});
