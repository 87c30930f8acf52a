/**
 * Simulates a user who follows the documentation in an empty directory. cargo, npm and pip are replaced by stubs
 * that use the packages installed for the tests, and fail for any other package.
 */
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { chmod, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import readline from "node:readline";
import { promisify } from "node:util";

import { GatewayLog } from "./gateway_log.js";
import { page } from "./pages.js";
import { freePort } from "./ports.js";
import { binary, python, repositoryFile } from "./processes.js";
import { sleep, until, within } from "./waiting.js";

/** The port in the documentation. The tests replace it with free ones. */
const DOCUMENTED_PORT = "7080";
const DOCUMENTED_TLS_PORT = "8443";

export const KEY_OF_DEV = "oncewire-development-key-for-loopback-only";

/** Timeout for a sample that downloads and compiles. */
export const BUILD_PATIENCE_MS = 900_000;

/** How long the output of killed commands is still read. A daemon that has left their group may keep the pipes open. */
const LAST_OUTPUT_MS = 1_000;

/** Runs `dev`, and returns a way to kill the serving process. */
export async function dev(reader, more = "") {
  const commands = page("docs/tutorials/install.md").block(
    "sh",
    "oncewire dev",
  );
  const running = reader.run(
    commands.replace("oncewire dev", `oncewire dev${more}`),
  );
  const kill = await running.printed(/^kill -9 \d+$/);
  const connectionString = (
    await running.printed(/^connection string: /)
  ).replace("connection string: ", "");
  const clientUrl = (await running.printed(/^client URL: /)).replace(
    "client URL: ",
    "",
  );
  return { ...running, kill, connectionString, clientUrl };
}

export class Reader {
  /** The calls of `runPrinted` whose cleanup has not run yet. */
  #pendingCleanups = 0;

  /** Starts in an empty directory, which is removed after test `t`. */
  static async start(t) {
    const reader = new Reader();
    reader.test = t;
    reader.log = new GatewayLog(t, "the reader's commands");
    reader.home = await mkdtemp(path.join(os.tmpdir(), "oncewire-docs-"));
    reader.folder = path.join(reader.home, "empty");
    reader.commands = path.join(reader.home, "commands");
    await mkdir(reader.folder);
    await mkdir(reader.commands);
    [reader.port, reader.tlsPort] = [await freePort(), await freePort()];
    t.after(() =>
      rm(reader.home, { recursive: true, force: true, maxRetries: 10 }),
    );
    for (const [name, script] of Object.entries(commands(reader)))
      await reader.command(name, script);
    return reader;
  }

  /** Installs a shell script as a command. */
  async command(name, script) {
    const file = path.join(this.commands, name);
    await writeFile(file, `#!/bin/sh\nset -eu\n${script}\n`);
    await chmod(file, 0o755);
  }

  /** The same for a command that this machine need not have. */
  async substitute(name, script) {
    const isThere = await promisify(execFile)("sh", [
      "-c",
      `command -v ${name}`,
    ]).catch(() => undefined);
    if (isThere === undefined) await this.command(name, script);
  }

  /** Pastes a block into a file. */
  async paste(name, text) {
    await writeFile(path.join(this.folder, name), text);
  }

  /** Runs a block of the documentation as {@link runPrinted} does, with ports and places that are free. */
  run(text, options) {
    const ports = {
      [DOCUMENTED_PORT]: this.port,
      [DOCUMENTED_TLS_PORT]: this.tlsPort,
    };
    const script = text
      .replace(/\d+/g, (number) => ports[number] ?? number)
      .replaceAll("/backups", path.join(this.home, "backups"));
    return this.runPrinted(script, options);
  }

  /** Runs shell commands as they are; `lines` has what they print. They are killed after the test. */
  runPrinted(text, { env = {} } = {}) {
    const child = spawn("sh", ["-euc", text], {
      cwd: this.folder,
      detached: true,
      env: {
        ...process.env,
        PATH: `${this.commands}:${process.env.PATH}`,
        ...env,
      },
    });
    const [lines, errors] = [[], []];
    readline.createInterface({ input: child.stdout }).on("line", (line) => {
      lines.push(line);
      this.log.add(line);
    });
    readline.createInterface({ input: child.stderr }).on("line", (line) => {
      errors.push(line);
      this.log.add(line);
    });
    child.stdin.on("error", () => {});
    const ended = new Promise((resolve) =>
      child.on("close", (code) => resolve(code)),
    );
    this.#pendingCleanups++;
    this.test.after(() => this.#cleanUp(child, ended));
    const printed = (pattern) =>
      until(`${pattern} in\n${text}`, () => {
        const line = lines.find((one) => pattern.test(one));
        if (line === undefined && child.exitCode !== null)
          assert.fail(`${pattern} in\n${lines.concat(errors).join("\n")}`);
        return line;
      });
    /** Waits for a successful exit. */
    const done = async (timeoutMs) => {
      const code = await within(`the end of\n${text}`, ended, timeoutMs);
      assert.equal(code, 0, `${text}\n${lines.concat(errors).join("\n")}`);
      return lines;
    };
    /** Asks all of its processes to end. */
    const stop = () => process.kill(-child.pid, "SIGTERM");
    return { child, lines, errors, printed, done, ended, stop };
  }

  async #cleanUp(child, ended) {
    // The gateway of `dev` may outlive its supervisor by a moment.
    this.log.allowError(/the supervisor is gone/);
    try {
      process.kill(-child.pid, "SIGKILL");
    } catch {
      // All of its processes have ended.
    }
    await Promise.race([ended, sleep(LAST_OUTPUT_MS, null, { ref: false })]);
    // Node skips the hooks after one that fails, and their commands would be left running.
    this.#pendingCleanups--;
    if (this.#pendingCleanups === 0) this.log.end();
  }
}

/** The scripts that stand in for the documented commands. */
function commands(reader) {
  const nodeModules = repositoryFile("tests/tools/js/node_modules");
  const gateway = binary("oncewire");
  return {
    // `dev` and `token` have a default port, which other test runs may be using.
    oncewire: `case "$1" in
dev) export ONCEWIRE_LISTEN=127.0.0.1:${reader.port} ONCEWIRE_TLS_LISTEN=127.0.0.1:${reader.tlsPort} ;;
send|listen|revoke|subscription) export ONCEWIRE_LISTEN=127.0.0.1:${reader.port} ;;
token) export ONCEWIRE_PUBLIC_URL=http://127.0.0.1:${reader.port} ;;
esac
exec "${gateway}" "$@"`,
    websocat: `exec "${process.execPath}" "${repositoryFile("tests/tools/js/websocat.js")}" "$@"`,
    cargo: `[ "$*" != "run -- dev" ] || exec oncewire dev
[ "$*" = "install --locked --path ." ]`,
    npm: `case "$1" in
ci) [ "$*" = "ci --prefix ../oncewire/clients/typescript" ] ;; # tests/run has built it
init) printf '{ "name": "empty", "version": "1.0.0", "main": "index.js" }\\n' > package.json ;;
pack) [ "$*" = "pack --silent ../oncewire/clients/typescript" ] && echo client.tgz ;;
install)
  shift
  if [ "$*" = ./client.tgz ]; then
    mkdir node_modules
    exec ln -s "${repositoryFile("clients/typescript")}" node_modules/oncewire-client
  fi
  for package in "$@"; do [ -d "${nodeModules}/$package" ]; done
  ln -s "${nodeModules}" node_modules ;;
*) exit 1 ;;
esac`,
    python3: `[ "$*" = "-m venv .venv" ] || exec "${python()}" -Su "$@" # -S leaves only the standard library
mkdir -p .venv/bin
printf '#!/bin/sh\\nexec "${python()}" "$@"\\n' > .venv/bin/python
cat > .venv/bin/pip <<'PIP'
#!/bin/sh
set -eu
[ "$1" = install ]
shift
for package in "$@"; do grep -qx "$package" "${repositoryFile("tests/clients/azure/python/requirements.in")}"; done
PIP
chmod +x .venv/bin/python .venv/bin/pip`,
  };
}
