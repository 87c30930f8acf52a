/**
 * Packages the debug binary, installs each package in an empty folder with no Rust on the PATH, and follows the documentation.
 * Then it runs the tests in javascript/ and python/ there. ONCEWIRE_PACKAGES_DIR names packages that are already built.
 * It also installs the gateway and the Python client from a local Git URL, which needs Rust and Git.
 */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import {
  cp,
  mkdir,
  mkdtemp,
  readdir,
  readFile,
  rm,
  symlink,
  writeFile,
} from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { pathToFileURL } from "node:url";
import { promisify } from "node:util";

import { page } from "../../tools/js/pages.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";

const [INSTALL, GUIDE] = [
  "docs/tutorials/install.md",
  "docs/tutorials/testing.md",
].map(page);
const [ARCHIVE] = /\S+\.tgz/.exec(INSTALL.block("sh", "npm install"));
const VERSION_LINE = /^oncewire \d+\.\d+\.\d+/m;
/** The other package managers, by their programs in node_modules. */
const MANAGERS = {
  pnpm: "pnpm/bin/pnpm.mjs",
  "yarn-1": "yarn/bin/yarn.js",
  "yarn-4": "@yarnpkg/cli-dist/bin/yarn.js",
};
const START_AND_STOP = `
  require("oncewire").startGateway().then((gateway) => {
    console.log(gateway.connectionString);
    return gateway.stop();
  });`;
const here = (name) => path.join(import.meta.dirname, name);

const home = await mkdtemp(path.join(os.tmpdir(), "oncewire-packages-"));
const env = {
  ...process.env,
  NODE_TEST_CONTEXT: undefined,
  PATH: path.join(home, "commands"),
  PIP_CONSTRAINT: repositoryFile("tests/clients/azure/python/requirements.txt"),
  PIP_DISABLE_PIP_VERSION_CHECK: "1",
  npm_config_audit: "false",
  npm_config_prefer_offline: "true",
  npm_config_update_notifier: "false",
  // Otherwise npx would fetch a missing command from the public registry, where the name may be a stranger's.
  npm_config_yes: "false",
};

/** Runs shell commands, and returns their output. A failure includes it. */
async function shell(commands, options) {
  try {
    return (await promisify(execFile)("/bin/sh", ["-euc", commands], options))
      .stdout;
  } catch ({ code, stdout, stderr }) {
    throw new Error(`exit code ${code} of\n${commands}\n${stdout}${stderr}`);
  }
}

/** A folder beside the clone that the documentation assumes. */
function folder(name) {
  const cwd = path.join(home, name);
  return {
    cwd,
    run: (commands) => shell(commands, { cwd, env }),
    paste: (file, text) => writeFile(path.join(cwd, file), text),
    read: (file) => readFile(path.join(cwd, file), "utf8"),
  };
}

describe("the packages", { concurrency: true }, () => {
  before(async () => {
    const command = INSTALL.block("sh", "scripts/package").trim();
    const [built, packages] = [
      process.env.ONCEWIRE_PACKAGES_DIR,
      `${home}/oncewire/target/packages`,
    ];
    if (built) await cp(built, packages, { recursive: true });
    else
      await shell(
        `${command} --binary "${binary("oncewire")}" --out "${packages}"`,
        { cwd: repositoryFile(".") },
      );
    await mkdir(env.PATH);
    const python = `"\${PYTHON:-python3}" -c 'import sys; print(sys.executable)'`;
    await shell(
      `ln -s "$(${python})" python3; for name in sh node npm npx sed dirname uname nohup dumb-init; do if file="$(command -v $name)"; then ln -s "$file" .; fi; done`,
      { cwd: env.PATH },
    );
    // The other test runners are found from the parent folder, where tests/run has installed them once.
    await symlink(here("node_modules"), path.join(home, "node_modules"));
    await assert.rejects(
      shell("command -v cargo || command -v rustc", { env }),
    );
  });
  after(() => rm(home, { recursive: true, force: true }));

  test("npm", async (t) => {
    const { cwd, run, paste, read } = folder("javascript");
    await mkdir(cwd);
    const sample = GUIDE.block("js", "WebPubSubClient");
    const commands = GUIDE.block("sh", "chat.test.mjs");

    await t.test("a first test passes", async () => {
      const install = INSTALL.block("sh", "npm install");
      assert.match(
        await run(`export npm_config_offline=true\n${install}`),
        VERSION_LINE,
      );
      assert.deepEqual(
        (await readdir(`${cwd}/node_modules`)).filter(
          (name) => !name.startsWith("."),
        ),
        ["oncewire"],
      );
      await paste("chat.test.mjs", sample);
      const version = JSON.parse(await readFile(here("package.json")))
        .dependencies["@azure/web-pubsub-client"];
      assert.match(
        await run(commands.replace("web-pubsub-client", `$&@${version}`)),
        /pass 1$/m,
      );
    });
    await t.test("it fails without the retry guard", async () => {
      await paste(
        "chat.test.mjs",
        sample.replace(
          "startGateway()",
          "startGateway({ retry_guard_seconds: 0 })",
        ),
      );
      await assert.rejects(
        run(commands.split("\n")[1]),
        /'first',\n.*'first',/,
      );
    });
    await t.test("it has the licences", async () => {
      assert.match(
        await read("node_modules/oncewire/LICENSE"),
        /Apache License/,
      );
      assert.match(
        await read("node_modules/oncewire/THIRD-PARTY-LICENSES"),
        /^==== tokio v.*\n\n.*MIT License/m,
      );
    });
    await cp(here("javascript"), cwd, { recursive: true });
    for (const name of ["gateway_log", "waiting"]) {
      await cp(
        repositoryFile(`tests/tools/js/${name}.js`),
        `${cwd}/${name}.mjs`,
      );
    }
    await t.test("node:test", () =>
      run("node --test --test-force-exit *.node.mjs"),
    );
    await t.test("Jest", () =>
      run(
        "node ../node_modules/jest/bin/jest.js --no-cache --testMatch '**/*.jest.cjs'",
      ),
    );
    await t.test("Vitest", () =>
      run("node ../node_modules/vitest/vitest.mjs run --no-cache vitest.spec"),
    );
    await t.test("types", () =>
      run(
        "node ../node_modules/typescript/bin/tsc --noEmit --strict --module nodenext --target es2022 types.mts types.cts",
      ),
    );
  });

  test("on another platform it installs, and the command says what is wrong", async () => {
    const { cwd, run, read } = folder("other-platform");
    await mkdir(cwd);
    await run(
      `npm init -y && npm install --offline --package-lock-only ${ARCHIVE}`,
    );
    // A package manager would look for any dependency in the public registry.
    assert.doesNotMatch(await read("package-lock.json"), /@oncewire/);

    const pretend =
      "Object.defineProperty(process, 'platform', { value: 'freebsd' })";
    const node = `node --import "data:text/javascript,${pretend}"`;
    await run(`${node} "$(command -v npm)" ci --offline`);
    await assert.rejects(
      run(`${node} node_modules/.bin/oncewire --version`),
      RegExp(
        `^oncewire: .* for ${process.platform}-${process.arch}, but this machine is freebsd-`,
        "m",
      ),
    );
  });

  for (const [name, program] of Object.entries(MANAGERS)) {
    test(`${name} installs it without a registry`, async () => {
      const { cwd, run, paste } = folder(name);
      await mkdir(cwd);
      await paste("package.json", '{ "private": true }');
      await paste("start.cjs", START_AND_STOP);
      const manager = `node "${here(`node_modules/${program}`)}"`;
      // Nothing listens on port 1. With another HOME, the manager's cache is removed after the test.
      const output = await run(`
        export HOME="${home}" npm_config_registry=http://127.0.0.1:1 YARN_ENABLE_NETWORK=0
        ${manager} add -D ${ARCHIVE}
        ${manager} oncewire --version
        ${manager} node start.cjs`);
      assert.match(output, VERSION_LINE);
      assert.match(output, /^Endpoint=/m);
    });
  }

  test("wheel", async (t) => {
    const { cwd, run, paste } = folder("python");
    await mkdir(cwd);

    await t.test("a first test passes", async () => {
      assert.match(
        await run(INSTALL.block("sh", "pip install", ".whl")),
        VERSION_LINE,
      );
      await paste("test_chat.py", GUIDE.block("python", "survives_a_crash"));
      assert.match(await run(GUIDE.block("sh", "test_chat.py")), /1 passed/);
    });
    await t.test("python -m oncewire is the command", async () => {
      assert.match(
        await run(".venv/bin/python -m oncewire --version"),
        VERSION_LINE,
      );
      await assert.rejects(
        run(".venv/bin/python -m oncewire nonsense"),
        /exit code 2/,
      );
    });
    await t.test("pytest-xdist", async () => {
      await cp(here("python"), cwd, { recursive: true });
      await cp(repositoryFile("tests/tools/python"), cwd, {
        recursive: true,
      });
      await paste(
        "test_settings.py",
        GUIDE.block("python", "oncewire_settings"),
      );
      await run(
        `.venv/bin/pip install --requirement "${here("requirements.txt")}"`,
      );
      await run(".venv/bin/pytest --numprocesses 2 --ignore test_chat.py");
    });
  });
});

describe("from a Git URL", () => {
  const target = path.resolve(
    process.env.CARGO_TARGET_DIR ?? repositoryFile("target"),
  );
  // Cargo names its clone and its build files after the URL, so a new URL in each run would fill the disk.
  const remote = path.join(target, "git-install", "oncewire.git");
  const commandWith = (words) =>
    INSTALL.block("sh", words)
      .trim()
      .replace("URL", pathToFileURL(remote).href);
  let cwd;

  // A repository of its own has the uncommitted changes too, and is complete even if the checkout is shallow.
  before(async () => {
    cwd = await mkdtemp(path.join(os.tmpdir(), "oncewire-git-"));
    await rm(remote, { recursive: true, force: true });
    const git = `git --git-dir "${remote}" --work-tree .`;
    await shell(
      `git init --quiet --bare "${remote}"
      git ls-files -z --cached --others --exclude-standard | ${git} update-index --add --remove -z --stdin
      ${git} -c user.name=Test -c user.email=test@example.com commit --quiet --no-gpg-sign --message Snapshot`,
      { cwd: repositoryFile(".") },
    );
  });
  after(async () => {
    for (const made of [cwd, remote])
      await rm(made, { recursive: true, force: true });
  });

  test("pip installs the Python client", async () => {
    const output = await shell(
      `"\${PYTHON:-python3}" -m venv .venv
      . .venv/bin/activate
      ${commandWith("git+URL")}
      python -c 'from oncewire_client import Hub; print(Hub("chat").client_url(user="ann"))'`,
      {
        cwd,
        env: {
          ...env,
          PATH: process.env.PATH,
          ONCEWIRE_CONNECT: `Endpoint=http://127.0.0.1:1;AccessKey=${"k".repeat(32)};`,
        },
      },
    );
    assert.match(output, /^Successfully installed .*oncewire.client-/m);
    assert.match(output, /^ws:\/\/127\.0\.0\.1:1\/client\/hubs\/chat\?/m);
  });

  test("cargo installs the gateway", async () => {
    // With the page's `--debug` and our build directory, Cargo reuses the dependencies that are compiled already.
    // The target directory is another one, or Cargo would replace the program that other tests are running.
    await shell(`${commandWith("--git URL")} --debug`, {
      cwd,
      env: {
        ...process.env,
        CARGO_BUILD_BUILD_DIR: target,
        CARGO_TARGET_DIR: path.join(cwd, "target"),
        CARGO_INSTALL_ROOT: cwd,
      },
    });
    assert.deepEqual(await readdir(path.join(cwd, "bin")), ["oncewire"]);
    assert.match(await shell("bin/oncewire --version", { cwd }), VERSION_LINE);
  });
});

test("every code block of the guide is tested", () => {
  // tests/docs/samples/publishing.js runs this one, because it needs the built TypeScript client.
  GUIDE.block("js", "OncewireClient");
  // clients/python/tests/test_docs.py runs this one.
  GUIDE.block("python", "create_autospec");
  assert.deepEqual(GUIDE.leftOut(), []);
});
