/**
 * The places between which data is moved: a gateway on its disk, or gateways on NATS. Each has one configuration file.
 */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";

import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { binary } from "../../tools/js/processes.js";
import { Container, NATS_SERVER, singleNats } from "./container.js";
import { Daemon, ownAddress, temporaryFolder } from "./programs.js";

/** Starts one NATS server, or three at full size. Returns the lines of configuration for their gateways. */
export async function startNats(t) {
  if (!IS_FULL_SIZE) {
    const { nats, toml } = await singleNats(t);
    await nats.start().daemon.says(/Server is ready/);
    return toml;
  }
  const addresses = [ownAddress(), ownAddress(), ownAddress()];
  const urls = (port) =>
    JSON.stringify(addresses.map((address) => `nats://${address}:${port}`));
  const settings = `listen: 0.0.0.0:4222\nhttp: 0.0.0.0:8222\nmax_payload: 8MB\njetstream { store_dir: "/data" }
    cluster { name: moves, listen: 0.0.0.0:6222, routes: ${urls(6222)} }`;
  const servers = [];
  for (const [index, address] of addresses.entries()) {
    const server = await Container.create(t, {
      address,
      command: [NATS_SERVER, "-c", "/nats.conf", "-n", `n${index}`],
      files: { "/nats.conf": settings },
      volumes: ["/data"],
    });
    servers.push(server.start());
  }
  for (const server of servers)
    await server.answers("http://127.0.0.1:8222/healthz");
  return `store = "nats"\nnats_urls = ${urls(4222)}\nallow_unchecked_sync = true\n`;
}

export class Site {
  #daemons = [];
  /** The running gateways, each with its `endpoint`. */
  gateways = [];

  /** Without a store in `toml`, the site uses the data directory `data`. Nothing is started or created there. */
  static async create(t, toml = "", data = undefined) {
    const folder = await temporaryFolder(t);
    const site = Object.assign(new Site(), {
      t,
      folder,
      data: data ?? `${folder}/data`,
      config: `${folder}/oncewire.toml`,
    });
    const common = `access_key = "${ACCESS_KEY}"\ndata_dir = "${site.data}"\nlisten = "127.0.0.1:0"\ndrain_seconds = 0\n`;
    await writeFile(site.config, common + toml);
    return site;
  }

  /** Returns false if a gateway has refused to start. */
  async tryStart(count = 1) {
    for (let number = 1; number <= count; number++) {
      const env = { ONCEWIRE_NODE_NAME: `gw-${number}` };
      const daemon = this.#run(["serve"], env);
      const ready = () => /^ready: .*?(http:[^\s;]+)/m.exec(outputOf(daemon));
      this.#daemons.push(daemon);
      await daemon.until("its start or its end", () => ready() ?? daemon.end);
      if (daemon.end) return false;
      this.gateways.push({ endpoint: ready()[1] });
    }
    return true;
  }

  async start(count) {
    assert.ok(await this.tryStart(count), this.#daemons.map(outputOf).join());
  }

  /** Declares an ERROR of the running gateways. */
  allowError(pattern) {
    for (const daemon of this.#daemons) daemon.log.allowError(pattern);
  }

  async stop() {
    this.gateways = [];
    await Promise.all(this.#daemons.splice(0).map((daemon) => daemon.stop()));
  }

  /** Starts `oncewire log`. */
  startLog(args, env) {
    return this.#run(["log", ...args], env);
  }

  /** Runs `oncewire log`, and returns its output. */
  async log(args, expectedCode = 0) {
    const command = this.startLog(args);
    const { code } = await command.ended;
    assert.equal(code, expectedCode, `${args.join(" ")}\n${outputOf(command)}`);
    return outputOf(command);
  }

  #run(args, env) {
    const all = [...args, "--config", this.config];
    return new Daemon(this.t, binary("oncewire"), all, { env });
  }
}

export function outputOf({ lines }) {
  return lines.join("\n");
}
