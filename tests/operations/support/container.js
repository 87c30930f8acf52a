/**
 * A container's command as a plain process. It gets a loopback address and a folder of its own. Addresses, host names and
 * mounted paths are rewritten in its command, environment and files. Nothing isolates it.
 */
import assert from "node:assert/strict";
import { mkdir, writeFile } from "node:fs/promises";
import path from "node:path";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { IMAGE } from "./dockerfile.js";
import { Daemon, ownAddress, run, temporaryFolder } from "./programs.js";

export const NATS_SERVER =
  process.env.ONCEWIRE_NATS_SERVER ??
  repositoryFile("tests/tools/nats/bin/nats-server");

/** The status of a GET, or undefined if nobody answers. */
export async function statusOf(url) {
  const answer = await fetch(url).catch(() => undefined);
  await answer?.body?.cancel();
  return answer?.status;
}

const fromCheckout = ([name, ...args]) => [
  name === IMAGE.Entrypoint[0] ? binary("oncewire") : name,
  ...args,
];

export class Container {
  /**
   * `files` maps paths to texts, `volumes` lists folders, `hosts` maps the names of other containers to their addresses.
   * `enter(command)` gives the command that really runs. Containers with the same `root` share their volumes.
   */
  static async create(
    t,
    {
      command,
      address = ownAddress(),
      env = {},
      files = {},
      volumes = [],
      hosts = {},
      enter = fromCheckout,
      root,
    },
  ) {
    root ??= await temporaryFolder(t);
    const mounted = new RegExp(
      `(?<![\\w/])(${[...Object.keys(files), ...volumes].join("|") || "(?!)"})\\b`,
      "g",
    );
    const local = (text) =>
      text
        .replace(mounted, `${root}$&`)
        .replaceAll("[::]:", "0.0.0.0:")
        .replace(
          /[\w.-]+(?=:\d{4}\b)/g,
          (host) =>
            ({ "0.0.0.0": address, "127.0.0.1": address, ...hosts })[host] ??
            host,
        );
    for (const folder of [...volumes, ...Object.keys(files).map(path.dirname)])
      await mkdir(root + folder, { recursive: true });
    for (const [file, text] of Object.entries(files))
      await writeFile(root + file, local(text));
    env = Object.fromEntries(
      Object.entries(env).map(([name, value]) => [name, local(value)]),
    );
    return Object.assign(new this(), {
      t,
      command,
      address,
      env,
      local,
      enter,
      endpoint: `http://${address}:7080`,
    });
  }

  start() {
    const [name, ...args] = this.enter(this.command.map(this.local));
    this.daemon = new Daemon(this.t, name, args, { env: this.env });
    return this;
  }

  /** Runs another command beside it, and returns `{ code, stdout, stderr }`. */
  exec(command) {
    const [name, ...args] = this.enter(command.map(this.local));
    return run(name, args, { env: this.env, check: false });
  }

  /** Waits until a URL, as written inside the container, answers 200. */
  answers(url) {
    return this.daemon.until(
      url,
      async () => (await statusOf(this.local(url))) === 200,
    );
  }
}

/** A container of the Dockerfile's image, with the binary of this checkout. */
export class GatewayContainer extends Container {
  static create(t, { args, env, hostname, ...rest }) {
    return super.create(t, {
      command: [...IMAGE.Entrypoint, ...(args ?? IMAGE.Cmd)],
      env: {
        ...Object.fromEntries(IMAGE.Env.map((pair) => pair.split("="))),
        ONCEWIRE_NODE_NAME: hostname ?? "",
        ...env,
      },
      ...rest,
    });
  }

  /** Creates a container with this configuration file and the test key. */
  static configured(t, toml, { env, ...rest } = {}) {
    env = {
      ONCEWIRE_ACCESS_KEY: ACCESS_KEY,
      ONCEWIRE_CONFIG: "/oncewire.toml",
      ...env,
    };
    return this.create(t, {
      env,
      files: { "/oncewire.toml": toml },
      volumes: ["/data"],
      ...rest,
    });
  }

  /** Runs the image's health check. */
  health(...args) {
    return this.exec([...IMAGE.Healthcheck.Test.slice(1), ...args]);
  }

  async ready() {
    await this.daemon.says(/^ready: /);
    await this.daemon.until(
      "its health check",
      async () => (await this.health()).code === 0,
    );
  }

  /** Sends SIGTERM, expects a clean exit, and starts it again. */
  async restart() {
    const { daemon } = this;
    assert.deepEqual(
      await daemon.stop(),
      { code: 0, signal: null },
      daemon.lines.slice(-50).join("\n"),
    );
    await this.start().ready();
  }
}

/** One NATS server that is not started yet, and the lines of configuration for its gateways. */
export async function singleNats(t, settings = "") {
  const files = {
    "/nats.conf": `listen: 0.0.0.0:4222\nmax_payload: 8MB\njetstream { store_dir: "/data" }\n${settings}`,
  };
  const nats = await Container.create(t, {
    command: [NATS_SERVER, "-c", "/nats.conf"],
    files,
    volumes: ["/data"],
  });
  const toml = `store = "nats"\nnats_urls = ["nats://${nats.address}:4222"]\nnats_replicas = 1\nallow_unchecked_sync = true\n`;
  return { nats, toml };
}
