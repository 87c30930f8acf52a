/**
 * Podman with a store of its own, and the gateway's image in it. Needs root. It changes the firewall and the mounts,
 * so `tests/run --only containers` runs it in namespaces of its own.
 */
import { cp, mkdir, writeFile } from "node:fs/promises";
import path from "node:path";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { GatewayLog } from "../../tools/js/gateway_log.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { LAST_STAGE } from "./dockerfile.js";
import { Daemon, defer, run, temporaryFolder } from "./programs.js";

/** The name that Compose gives the image of `deploy/single`. */
export const IMAGE_NAME = "docker.io/library/oncewire-gateway";

export class Podman {
  #gatewayLog;

  /** Builds the image. All containers are removed after test `t`. */
  static async start(t) {
    const folder = await temporaryFolder(t);
    // These also work where the tests themselves run in a container, without systemd and with low limits.
    await writeFile(
      `${folder}/containers.conf`,
      `
      [containers]
      default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
      log_driver = "k8s-file"
      [engine]
      runtime = "runc"
      cgroup_manager = "cgroupfs"
      events_logger = "file"
      tmp_dir = "${folder}/tmp"
      [network]
      network_config_dir = "${folder}/networks"`,
    );
    const flags = [
      "--root",
      `${folder}/store`,
      "--runroot",
      `${folder}/run`,
      "--storage-driver",
      "vfs",
    ];
    const env = {
      CONTAINERS_CONF: `${folder}/containers.conf`,
      ONCEWIRE_ACCESS_KEY: ACCESS_KEY,
    };
    const podman = Object.assign(new Podman(), { t, folder, flags, env });
    podman.#gatewayLog = new GatewayLog(t, "the containers");
    defer(t, () => podman.#gatewayLog.end());
    defer(t, () => podman.removeContainers());
    await writeContext(`${folder}/context`);
    // The OCI format would drop the health check.
    await podman.run(
      "build",
      "--format",
      "docker",
      "--layers=false",
      "--tag",
      IMAGE_NAME,
      `${folder}/context`,
    );
    return podman;
  }

  /** Runs a command that must succeed, and returns its output. */
  async run(...args) {
    return (
      await run("podman", [...this.flags, ...args], { env: this.env })
    ).stdout.trim();
  }

  /** Returns what a container has logged. */
  async log(name) {
    return (
      await run("podman", [...this.flags, "logs", name], { env: this.env })
    ).stderr;
  }

  /** Keeps the logs of all containers for the check after the test. A container's log is removed with it. */
  async collectLogs() {
    const ids = await this.run("ps", "--all", "--quiet");
    for (const id of ids.match(/\S+/g) ?? []) {
      // A container of `run --rm` may be gone by now.
      const options = { env: this.env, check: false };
      const { stderr } = await run(
        "podman",
        [...this.flags, "logs", id],
        options,
      );
      this.#gatewayLog.add(stderr);
    }
  }

  async removeContainers() {
    await this.collectLogs();
    await this.run("rm", "--all", "--force", "--time", "0");
  }

  /** Starts the Docker API, and returns a function that runs Compose with `deploy/<sample>/compose.yaml` against it. */
  async compose(sample) {
    const socket = `unix://${this.folder}/api.sock`;
    const service = new Daemon(
      this.t,
      "podman",
      [...this.flags, "system", "service", "--time", "0", socket],
      { env: this.env },
    );
    const file = repositoryFile(`deploy/${sample}/compose.yaml`);
    const env = { ...this.env, DOCKER_HOST: socket };
    const compose = (args, check) =>
      run("docker-compose", ["--file", file, ...args], { env, check });
    await service.until(
      "its API",
      async () => (await compose(["ps"], false)).code === 0,
    );
    return (...args) => compose(args, true);
  }
}

/**
 * Writes the Dockerfile's last stage, and a stand-in for the stage `build`, which would need a registry and a release build.
 * It has this checkout's program, which is not static and so needs its libraries.
 */
async function writeContext(context) {
  const image = `${context}/image`;
  await mkdir(`${image}/usr/bin`, { recursive: true });
  await mkdir(`${context}/empty`);
  await run("strip", ["-o", `${image}/usr/bin/oncewire`, binary("oncewire")]);
  const { stdout } = await run("ldd", [binary("oncewire")], { check: false });
  for (const [, arrow, library] of stdout.matchAll(/(=> )?(\/\S+)/g)) {
    // The image has no ld.so.cache, so its loader searches only the standard folders. The loader itself has no arrow.
    const target = arrow ? `/usr/lib/${path.basename(library)}` : library;
    await cp(library, path.join(image, target), { dereference: true });
  }
  await writeFile(
    `${context}/Dockerfile`,
    `FROM scratch AS build\nCOPY . /\n${LAST_STAGE}\n`,
  );
}
