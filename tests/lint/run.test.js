/** `tests/lint/run` finds the mistakes in new files, in a small repository that has our configuration and tools. */
import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import fs from "node:fs";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";

import { repositoryFile } from "../tools/js/processes.js";

const COPIED = [
  ".gitignore",
  ".prettierignore",
  "ruff.toml",
  "tests/lint/check.py",
  "tests/lint/function_lengths.py",
  "tests/lint/oxlint.json",
  "tests/lint/oxlint-style.json",
  "tests/lint/run",
  "tests/lint/tsconfig.json",
];
const LINKED = [
  "clients/python/.venv",
  "target/lint/tools",
  "tests/lint/.venv",
  "tests/lint/node_modules",
];
const EXEMPT = "tests/lint/exempt.txt";

/** The checks of style need a file in each language. */
const BASE = {
  [EXEMPT]: "tests/lint/run\n",
  "examples/base.js": "export const base = 1;\n",
  "examples/base.py": "BASE = 1\n",
};

const UNUSED_JS = 'import fs from "node:fs";\n\nexport const one = 1;\n';
const WRONG_TS = 'export const count: number = "one";\n';
const WRONG_JS = '/** @type {number} */\nexport const count = "one";\n';
const WRONG_PY = 'count: int = "one"\n';
const UNQUOTED = "#!/bin/sh\nls $1\n";

/** Writes the files into a new repository, without adding them to Git, and lints it. */
function lint(t, files) {
  const root = fs.realpathSync(fs.mkdtempSync(`${os.tmpdir()}/oncewire-lint-`));
  t.after(() => fs.rmSync(root, { recursive: true }));
  const place = (name) => {
    const file = path.join(root, name);
    fs.mkdirSync(path.dirname(file), { recursive: true });
    return file;
  };
  for (const name of COPIED) fs.cpSync(repositoryFile(name), place(name));
  for (const name of LINKED) fs.symlinkSync(repositoryFile(name), place(name));
  for (const [name, text] of Object.entries({ ...BASE, ...files }))
    fs.writeFileSync(place(name), text);
  execFileSync("git", ["init", "--quiet"], { cwd: root });

  const run = spawnSync(`${root}/tests/lint/run`, { encoding: "utf8" });
  return { status: run.status, output: run.stdout + run.stderr };
}

const MISTAKES = [
  ["an unused import", "new/a.ts", UNUSED_JS, /no-unused-vars/],
  ["an unused import", "tests/new/a.test.js", UNUSED_JS, /no-unused-vars/],
  ["an unused import", "tests/new/test_a.py", "import os\n", /F401/],
  ["an unused import", "new/tool", "#!/usr/bin/python3\nimport os\n", /F401/],
  ["a wrong type", "new/a.ts", WRONG_TS, /TS2322/],
  ["a wrong type", "new/a.js", WRONG_JS, /TS2322/],
  ["a wrong type", "new/a.py", WRONG_PY, /\[assignment\]/],
  ["a missing type", "new/a.py", "def f(x):\n    return x\n", /no-untyped-def/],
  ["an unquoted variable", "new/a.sh", UNQUOTED, /SC2086/],
  ["an unquoted variable", "tests/new/my tool", UNQUOTED, /SC2086/],
  ["a missing extension", "new/tool", "#!/usr/bin/env node\n", /an extension/],
  ["a crate without our lints", "new/Cargo.toml", "[package]\n", /\[lints\]/],
];

for (const [mistake, file, text, complaint] of MISTAKES) {
  test(`${mistake} in ${file} fails`, (t) => {
    const { status, output } = lint(t, { [file]: text });
    assert.notEqual(status, 0, output);
    assert.match(output, complaint);
    assert.ok(output.includes(file), output);
  });
}

test("a file beside a project's sources is type-checked too", (t) => {
  const { status, output } = lint(t, {
    "new/tsconfig.json": '{ "include": ["src"] }\n',
    "new/src/a.ts": "export const one = 1;\n",
    "new/build.js": WRONG_JS,
  });
  assert.notEqual(status, 0, output);
  assert.match(output, /^new\/build\.js.*TS2322/m);
});

test("correct files pass, and so do tests without types and imported exempt files", (t) => {
  const { status, output } = lint(t, {
    [EXEMPT]: "tests/lint/run\nmoved/old.js\nmoved/old.py\nmoved/old.sh\n",
    "moved/old.js": `import fs from "node:fs";\n\n${WRONG_JS}`,
    "moved/old.py": WRONG_PY,
    "moved/old.sh": UNQUOTED,
    "moved/new.ts": 'export { count } from "./old.js";\n',
    "moved/new.py": "from old import count\n\nprint(count)\n",
    "moved/new.sh": '#!/bin/sh\nls "$1"\n',
    "tests/new/a.js": WRONG_JS,
    "tests/new/a.py": WRONG_PY,
  });
  assert.equal(status, 0, output);
});

test("an exemption without a file fails", (t) => {
  const { status, output } = lint(t, {
    [EXEMPT]: "tests/lint/run\ngone.js\n",
  });
  assert.notEqual(status, 0, output);
  assert.match(output, /^gone\.js: no such file/m);
});
