/**
 * One gateway on its disk, or three over NATS, behind a balancer: for tests that must pass on both.
 */
import { once } from "node:events";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import net from "node:net";
import os from "node:os";
import path from "node:path";

import { Gateway } from "./gateway.js";
import { Link } from "./link.js";
import { repositoryFile, startCommand } from "./processes.js";
import { CUTS, ProxyProcess } from "./proxy.js";
import { until } from "./waiting.js";

const NATS_SERVER =
  process.env.ONCEWIRE_NATS_SERVER ??
  repositoryFile("tests/tools/nats/bin/nats-server");

/** `ONCEWIRE_FULL_SIZE=1` selects the sizes that take minutes. */
export const IS_FULL_SIZE = Boolean(process.env.ONCEWIRE_FULL_SIZE);

/** The number of gateways, by the words that end a test's name. */
export const DEPLOYMENTS = { "on one gateway": 1, "across three gateways": 3 };

export class Deployment {
  /**
   * Starts `count` gateways with the same `toml`, `args` and `program`. All ends after test `t`. With `hasNatsLinks`, each reaches
   * NATS through its own `Link` in `natsLinks`.
   */
  static async start(
    t,
    count,
    { toml = "", args = [], program, hasNatsLinks = false } = {},
  ) {
    // Hooks run in the order of their registration, but NATS must outlive the gateways.
    const cleanups = [];
    t.after(async () => {
      const failures = [];
      for (const cleanup of cleanups.reverse())
        await Promise.resolve(cleanup()).catch((error) => failures.push(error));
      if (failures.length > 0) throw failures[0];
    });
    const scope = {
      fullName: t.fullName,
      after: (cleanup) => cleanups.push(cleanup),
    };
    const deployment = Object.assign(new Deployment(), {
      scope,
      gateways: [],
      natsLinks: [],
      down: new Set(),
      routeCount: 0,
    });
    const nats = count > 1 && (await startNats(scope));
    for (let number = 1; number <= count; number++) {
      const link = nats && hasNatsLinks && (await Link.start(scope, nats));
      if (link) deployment.natsLinks.push(link);
      const options = nats
        ? {
            toml: `node_name = "gw-${number}"\n${natsSettings(link ? link.address : nats)}\n${toml}`,
            args: ["--store", "nats", ...args],
          }
        : { toml, args, disk: true };
      deployment.gateways.push(
        await Gateway.start(scope, { ...options, program }),
      );
    }
    return deployment;
  }

  /**
   * Opens an endpoint for one client. Each connection goes through `route.proxy` to the next running gateway, which is
   * then `route.gateway`.
   */
  async route() {
    this.proxies ??= ProxyProcess.start(this.scope);
    const route = new Route(await this.proxies.open(this.gateways[0]));
    let turn = this.routeCount++;
    const sockets = new Set();
    const server = net.createServer(
      { noDelay: true, allowHalfOpen: true },
      async (client) => {
        sockets.add(
          client
            .on("error", () => {})
            .on("close", () => sockets.delete(client)),
        );
        do route.gateway = this.gateways[turn++ % this.gateways.length];
        while (this.gateways.length > 1 && this.down.has(route.gateway));
        await route.proxy
          .ask({ do: "upstream", upstream: route.gateway.address })
          .catch(() => {});
        const upstream = net.connect({
          host: "127.0.0.1",
          port: route.proxy.address.split(":")[1],
          noDelay: true,
        });
        client.on("close", () => upstream.destroy()).pipe(upstream);
        upstream.on("data", (data) => client.write(data));
        upstream.on("error", () => {}).on("close", () => client.resume().end());
      },
    );
    await once(server.listen(0, "127.0.0.1"), "listening");
    this.scope.after(async () => {
      server.close();
      for (const socket of sockets) socket.destroy();
    });
    route.endpoint = `http://127.0.0.1:${server.address().port}`;
    return route;
  }

  /** Kills a gateway with SIGKILL, and starts it again. */
  async crash(gateway) {
    this.down.add(gateway);
    await gateway.kill();
    await gateway.launch();
    this.down.delete(gateway);
  }
}

class Route {
  constructor(proxy) {
    this.proxy = proxy;
  }

  /** Cuts each later connection at a random byte after its handshake, and at `bytesMax` at the latest. */
  cutAtRandom(seed, bytesMax) {
    const base = Number(process.env.ONCEWIRE_SEED ?? 1) * 1_000;
    return this.proxy.random({
      seed: base + seed,
      bytes_min: 1_500,
      bytes_max: bytesMax,
      connections_max: 100_000,
      actions: CUTS,
    });
  }

  async cuts() {
    return (await this.proxy.report()).faults;
  }
}

/** Starts one NATS server, and returns its address. */
async function startNats(t) {
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-nats-"));
  const config = path.join(folder, "nats.conf");
  await writeFile(
    config,
    `listen: "127.0.0.1:-1"\nmax_payload: 8MB\njetstream { store_dir: "${folder}" }\n`,
  );
  let log = "";
  const { child, ended } = startCommand(NATS_SERVER, ["-c", config], {
    onLine: (_, line) => (log += `${line}\n`),
  });
  t.after(async () => {
    child.kill("SIGKILL");
    await ended;
    await rm(folder, { recursive: true, force: true });
  });
  await until("the start of NATS", () => log.includes("Server is ready"));
  const [, address] = /client connections on (\S+)/.exec(log);
  return address;
}

function natsSettings(address) {
  return `nats_urls = ["nats://${address}"]\nnats_replicas = 1\nallow_unchecked_sync = true\ndrain_seconds = 0`;
}
