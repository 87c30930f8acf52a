/**
 * `docker compose up` without an engine: the real Compose reads the file, and each service runs as a process.
 */
import { readFileSync } from "node:fs";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Container, GatewayContainer, NATS_SERVER } from "./container.js";
import { ownAddress, run } from "./programs.js";

/** Returns `deploy/<sample>/compose.yaml` as Compose reads it with the variables `env`. */
export async function composeConfig(sample, env = {}) {
  const args = [
    "-f",
    repositoryFile(`deploy/${sample}/compose.yaml`),
    "config",
    "--format",
    "json",
  ];
  const { stdout } = await run("docker-compose", args, {
    env: { ONCEWIRE_ACCESS_KEY: ACCESS_KEY, ...env },
  });
  return JSON.parse(stdout);
}

/** Starts `deploy/<sample>/compose.yaml`, and returns its containers by name. `gatewayEnv` is added for the gateways. */
export async function composeUp(t, sample, gatewayEnv = {}) {
  const { services, configs } = await composeConfig(sample);
  const names = Object.keys(services);
  const hosts = Object.fromEntries(names.map((name) => [name, ownAddress()]));
  const started = {};
  const once = (name) => (started[name] ??= start(name, services[name]));

  async function start(
    name,
    { build, image, command, environment, hostname, healthcheck, ...service },
  ) {
    await Promise.all(Object.keys(service.depends_on ?? {}).map(once));
    const files = (service.configs ?? []).map(({ source }) => [
      `/${source}`,
      readFileSync(configs[source].file, "utf8"),
    ]);
    const volumes = (service.volumes ?? []).map(({ target }) => target);
    const place = {
      address: hosts[name],
      hosts,
      files: Object.fromEntries(files),
      volumes,
    };
    const container = build
      ? await GatewayContainer.create(t, {
          ...place,
          args: command,
          hostname,
          env: { ...environment, ...gatewayEnv },
        })
      : await Container.create(t, {
          ...place,
          command: image.startsWith("nats:")
            ? [NATS_SERVER, ...command]
            : command,
        });
    container.start();
    if (build) await container.ready();
    if (healthcheck) await container.answers(healthcheck.test.at(-1));
    for (const { target } of service.ports ?? [])
      await container.daemon.listens(container.address, target);
    return container;
  }

  const containers = await Promise.all(names.map(once));
  return Object.fromEntries(
    names.map((name, index) => [name, containers[index]]),
  );
}
