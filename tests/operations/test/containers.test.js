/**
 * The compose files and the image's health check. support/container.js says how they run without an engine.
 */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { assertRestores } from "../support/backups.js";
import { composeConfig, composeUp } from "../support/compose.js";
import {
  GatewayContainer,
  singleNats,
  statusOf,
} from "../support/container.js";
import { rollingRestart } from "../support/crowd.js";
import { build, IMAGE } from "../support/dockerfile.js";
import { assertNamesWork } from "../support/names.js";
import { needs, run, temporaryFolder } from "../support/programs.js";

/** Runs the guide's commands in the first of `gateways`. */
function assertGuideWorks(gateways) {
  const [first] = gateways;
  async function follow(command) {
    const block = page("docs/operations/containers.md").block(
      "sh",
      "docker",
      command,
    );
    const [args] = new RegExp(`${command}.*`).exec(
      block.replace(/\\\n */g, ""),
    );
    const { code, stderr } = await first.exec([
      ...IMAGE.Entrypoint,
      ...args.split(" "),
    ]);
    assert.equal(code, 0, stderr);
  }
  return assertRestores(first, {
    backUp: () => follow("log backup"),
    async restore() {
      await Promise.all(gateways.map(({ daemon }) => daemon.stop()));
      await follow("log restore");
      await first.start().ready();
    },
  });
}

describe("compose", { concurrency: true }, () => {
  test(
    "the single gateway keeps its sessions on its volume, and can be backed up",
    needs("docker-compose"),
    async (t) => {
      const { gateway } = await composeUp(t, "single");
      await rollingRestart(t, gateway, [gateway]);
      await assertGuideWorks([gateway]);
    },
  );

  test(
    "the cluster loses nothing in a rolling restart, and can be backed up",
    needs("docker-compose", "haproxy"),
    async (t) => {
      const all = await composeUp(t, "cluster", {
        ONCEWIRE_DRAIN_SECONDS: "0",
      });
      const gateways = [all["gw-1"], all["gw-2"], all["gw-3"]];
      await rollingRestart(t, all.balancer, gateways);
      await assertGuideWorks(gateways);
      await Promise.all(
        Object.values(all).map(({ daemon }) => daemon.stop("SIGKILL")),
      );
    },
  );
});

for (const [sample, service, entrance] of [
  ["single", "gateway", "gateway"],
  ["cluster", "gw-1", "balancer"],
]) {
  test(
    `with a public URL, back ends can still call the ${sample} sample by its service or its published port`,
    needs("docker-compose"),
    async (t) => {
      const publicUrl = "https://chat.example.com";
      const { services } = await composeConfig(sample, {
        ONCEWIRE_PUBLIC_URL: publicUrl,
      });
      const { ONCEWIRE_PUBLIC_URL } = services[service].environment;
      const gateway = await GatewayContainer.configured(t, "", {
        env: { ONCEWIRE_PUBLIC_URL },
      });
      await gateway.start().ready();
      const hosts = [entrance, "127.0.0.1", "localhost"];
      await assertNamesWork(t, gateway, { hosts, publicUrl });
    },
  );
}

test("a gateway that waits for NATS is alive and not ready", async (t) => {
  const { nats, toml } = await singleNats(t);
  const gateway = await GatewayContainer.configured(
    t,
    `${toml}drain_seconds = 0`,
  );
  assert.match(
    (await gateway.health("--live")).stderr,
    /not alive: no response from .*admin_listen/,
  );

  await gateway.start().answers("http://127.0.0.1:7081/livez");
  const [live, ready, status] = await Promise.all([
    gateway.health("--live"),
    gateway.health(),
    statusOf(`${gateway.endpoint}/livez`),
  ]);
  assert.deepEqual([live.code, ready.code, status], [0, 1, 200]);
  assert.match(ready.stderr, /not ready: 503 .*"starting"/);

  nats.start();
  await gateway.ready();
  assert.equal(await statusOf(`${gateway.endpoint}/api/health`), 200);
  await gateway.daemon.stop();
});

test("the image without a certificate does not warn about its https address", async (t) => {
  const gateway = await GatewayContainer.configured(t, "");
  await gateway.start().daemon.says(/INFO .*ready/);
  assert.doesNotMatch(gateway.daemon.lines.join("\n"), /tls_listen/);
});

// The whole build takes too long for CI: see long/dockerfile.test.js.
test("the Dockerfile builds with the Rust that CI uses", () => {
  const read = (name) => readFileSync(repositoryFile(name), "utf8");
  const [, version] = /RUST_VERSION: "(.+)"/.exec(
    read(".github/workflows/ci.yml"),
  );
  const pinned = read("Dockerfile").match(/(?<=^FROM rust:)[^-\s]+/gm);
  assert.deepEqual(new Set(pinned), new Set([version]));
});

test("cargo accepts the manifests that the Dockerfile's first stage leaves without sources", async (t) => {
  const stage = await build(t, await temporaryFolder(t), "manifests");
  await run("cargo", [
    "metadata",
    "--no-deps",
    "--format-version=1",
    `--manifest-path=${stage}/manifests/Cargo.toml`,
  ]);
});
