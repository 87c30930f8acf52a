/** The packages of all platforms, registries on this machine, and folders from which only those can be reached. */
import assert from "node:assert/strict";
import { execFile, execFileSync, spawn } from "node:child_process";
import { mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { promisify } from "node:util";

import {
  Daemon,
  defer,
  ownAddress,
  program,
  temporaryFolder,
} from "../../support/programs.js";
import { makeCertificate } from "../../support/proxies.js";
import { binary, repositoryFile } from "../../../tools/js/processes.js";
import { until } from "../../../tools/js/waiting.js";

export const VERSION = /^version = "(.*)"/m.exec(
  await readFile(repositoryFile("Cargo.toml"), "utf8"),
)[1];
export const REPOSITORY = "Some-Owner/oncewire";
export const RELEASE = repositoryFile("scripts/release");
export const PASSWORD = "secret";
const PASSWORD_HASH =
  "$2a$04$HDfFWsJae5yN2dIVZvtPS.W.Lrx0JVy1gjop9PQTqg9D50YG.jGty";
/** The platforms of the release workflow in the order of their files, as npm, `uname` and `dpkg` name them. */
export const PLATFORMS = [
  { name: "linux-x64", system: "Linux", machine: "x86_64", debian: "amd64" },
  { name: "linux-arm64", system: "Linux", machine: "aarch64", debian: "arm64" },
  { name: "darwin-x64", system: "Darwin", machine: "x86_64" },
  { name: "darwin-arm64", system: "Darwin", machine: "arm64" },
];

export const here = (name) => path.join(import.meta.dirname, name);

/** A folder in which shell commands run with exactly the variables in `env`. */
export class Shell {
  static async create(t, env) {
    return Object.assign(new Shell(), {
      t,
      env,
      cwd: await temporaryFolder(t),
    });
  }

  /** Returns the output of the commands. A failure includes it. */
  async run(commands, variables = {}) {
    const options = { cwd: this.cwd, env: { ...this.env, ...variables } };
    try {
      const { stdout, stderr } = await promisify(execFile)(
        "/bin/sh",
        ["-euc", commands],
        options,
      );
      return stdout + stderr;
    } catch ({ code, stdout, stderr }) {
      throw new Error(`exit code ${code} of\n${commands}\n${stdout}${stderr}`);
    }
  }

  /** Runs `command dev` until the end of the test, and returns the connection string that it prints. */
  async startDemo(command) {
    const options = { cwd: this.cwd, env: this.env, detached: true };
    const child = spawn(
      "/bin/sh",
      ["-c", `${command} dev --listen 127.0.0.1:0`],
      options,
    );
    defer(this.t, () => child.exitCode ?? process.kill(-child.pid, "SIGKILL"));
    let output = "";
    for (const stream of [child.stdout, child.stderr]) {
      stream.on("data", (text) => (output += text));
    }
    return until("the demo", () => {
      assert.equal(child.exitCode, null, output);
      return /Endpoint=http:.*;Version=1\.0;/.exec(output)?.[0];
    });
  }

  write(file, text, options) {
    return writeFile(path.join(this.cwd, file), text, options);
  }

  read(file) {
    return readFile(path.join(this.cwd, file), "utf8");
  }
}

/** A job of the workflow. It can reach the public registries, for its tools. */
export function job(t) {
  const inherited = Object.entries(process.env).filter(
    ([name]) => !/^(GITHUB|UV_PUBLISH)_/.test(name),
  );
  return Shell.create(t, {
    ...Object.fromEntries(inherited),
    GITHUB_REPOSITORY: REPOSITORY,
  });
}

/**
 * Runs scripts/package for each platform, and returns the folder with the files. This machine's wheel and npm package have
 * the gateway. The other packages have a stand-in, and scripts/package is told that it runs on their platform.
 */
export async function packageAllPlatforms(t) {
  const out = await temporaryFolder(t);
  const command = `"${repositoryFile("scripts/package")}" --out "${out}"`;
  const runner = await job(t);
  await runner.run(
    `${command} --only wheel,npm --binary "${binary("oncewire")}"`,
  );

  await mkdir(`${runner.cwd}/bin`);
  for (const { name, system, machine, debian } of PLATFORMS) {
    const uname = `case $1 in -s) echo ${system} ;; -m) echo ${machine} ;; esac`;
    await runner.write("bin/uname", `#!/bin/sh\n${uname}\n`, { mode: 0o755 });
    await runner.write("bin/dpkg", `#!/bin/sh\necho ${debian}\n`, {
      mode: 0o755,
    });
    await runner.run(
      `cc -static -o oncewire -DVERSION='"${VERSION}"' -DPLATFORM='"${name}"' "${here("stand_in.c")}"`,
    );
    let formats = system === "Linux" ? "image,wheel,npm" : "npm";
    if (name === `${process.platform}-${process.arch}`) formats = "image";
    await runner.run(
      `PATH="$PWD/bin:$PATH" ${command} --only ${formats} --binary oncewire`,
    );
  }
  return out;
}

/**
 * An npm registry and a Python index. Neither asks a public one for what it lacks, so no test gets a stranger's package.
 * The user `owner` may publish everything, and `helper` everything but the last platform's npm package.
 */
export class Registries {
  static async start(t) {
    const folder = await temporaryFolder(t);
    const address = ownAddress();
    const npm = `http://${address}:4873/`;
    const pypi = `http://${address}:4874/`;
    const registries = Object.assign(new Registries(), {
      folder,
      address,
      npm,
      pypi,
    });

    await writeFile(
      `${folder}/htpasswd`,
      `owner:${PASSWORD_HASH}\nhelper:${PASSWORD_HASH}\n`,
    );
    const config = {
      storage: "npm",
      listen: npm,
      max_body_size: "500mb",
      web: { enable: false },
      auth: { htpasswd: { file: "htpasswd" } },
      uplinks: {},
      packages: {
        [`@oncewire/${PLATFORMS.at(-1).name}`]: {
          access: "$all",
          publish: "owner",
        },
        "**": { access: "$all", publish: "$authenticated" },
      },
    };
    await writeFile(`${folder}/verdaccio.yaml`, JSON.stringify(config));
    const verdaccio = new Daemon(t, here("node_modules/.bin/verdaccio"), [
      "--config",
      `${folder}/verdaccio.yaml`,
    ]);

    await mkdir(`${folder}/wheels`);
    const flags = [
      `--interface=${address}`,
      "--port=4874",
      "--disable-fallback",
      "--authenticate=.",
      "--passwords=.",
    ];
    const pypiserver = new Daemon(t, here(".venv/bin/pypi-server"), [
      "run",
      ...flags,
      `${folder}/wheels`,
    ]);

    await mkdir(`${folder}/commands`);
    const python = execFileSync(process.env.PYTHON ?? "python3", [
      "-c",
      "import sys; print(sys.executable, end='')",
    ]);
    await symlink(python.toString(), `${folder}/commands/python3`);
    await symlink(here(".venv/bin/pipx"), `${folder}/commands/pipx`);
    for (const name of ["sh", "node", "npm", "npx"]) {
      await symlink(program(name), `${folder}/commands/${name}`);
    }

    await verdaccio.listens(address, 4873);
    await pypiserver.listens(address, 4874);
    return registries;
  }

  /** An empty folder of a user who has no Rust, empty caches, and no settings but these registries. */
  async newcomer(t) {
    const shell = await Shell.create(t, {
      HOME: await temporaryFolder(t),
      PATH: `${this.folder}/commands`,
      npm_config_registry: this.npm,
      npm_config_globalconfig: `${this.folder}/no-npmrc`,
      npm_config_audit: "false",
      npm_config_update_notifier: "false",
      PIP_CONFIG_FILE: "/dev/null",
      PIP_INDEX_URL: `${this.pypi}simple/`,
      PIP_TRUSTED_HOST: this.address,
      PIP_DISABLE_PIP_VERSION_CHECK: "1",
      PIP_COMPILE: "false",
    });
    await assert.rejects(shell.run("command -v cargo || command -v rustc"));
    return shell;
  }

  /** Runs `scripts/release npm` as this user. It knows no other registry or login. */
  publishToNpm(t, folder, user = "owner") {
    return this.#runAs(t, user, `"${RELEASE}" npm "${folder}"`);
  }

  /** Gives the npm registry a copy of an installed package. */
  mirror(t, folder) {
    return this.#runAs(t, "owner", `npm publish --ignore-scripts "${folder}"`);
  }

  async #runAs(t, user, command) {
    const shell = await this.newcomer(t);
    const login = btoa(`${user}:${PASSWORD}`);
    await writeFile(
      `${shell.env.HOME}/.npmrc`,
      `${this.npm.replace("http:", "")}:_auth=${login}\n`,
    );
    return shell.run(command, {
      PATH: `${shell.env.PATH}:${process.env.PATH}`,
    });
  }

  async publishToPypi(t, folder, project) {
    const shell = await job(t);
    return shell.run(`"${RELEASE}" pypi "${folder}" ${project}`, {
      UV_PUBLISH_URL: this.pypi,
      UV_PUBLISH_CHECK_URL: `${this.pypi}simple/`,
      UV_PUBLISH_TOKEN: PASSWORD,
    });
  }

  /** The npm registry's description of this version of a package, or undefined. */
  async npmManifest(name) {
    const response = await fetch(this.npm + name);
    return (await response.json()).versions?.[VERSION];
  }

  /** Starts an OCI registry with TLS and a login. Returns its host, and a shell that trusts it but is not logged in. */
  async startOci(t) {
    const { folder, address } = this;
    const host = `${address}:4875`;
    await makeCertificate(folder, `IP:${address}`);
    const config = {
      version: 0.1,
      storage: { filesystem: { rootdirectory: `${folder}/oci` } },
      auth: { htpasswd: { realm: "test", path: `${folder}/htpasswd` } },
      http: {
        addr: host,
        tls: {
          certificate: `${folder}/fullchain.pem`,
          key: `${folder}/privkey.pem`,
        },
      },
    };
    await writeFile(`${folder}/oci.yaml`, JSON.stringify(config));
    await new Daemon(t, "docker-registry", [
      "serve",
      `${folder}/oci.yaml`,
    ]).listens(address, 4875);
    const shell = await Shell.create(t, {
      HOME: await temporaryFolder(t),
      PATH: `${process.env.PATH}:${path.dirname(program("helm"))}`,
      SSL_CERT_FILE: `${folder}/fullchain.pem`,
    });
    return { host, shell };
  }
}
