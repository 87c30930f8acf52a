/**
 * The image and the single gateway's compose file on a real engine. Run it with `tests/run --only containers`.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";

import { page } from "../../support/js/pages.js";
import { callRest, serviceOf } from "../../support/js/service.js";
import { until } from "../../support/js/waiting.js";
import { assertRestores } from "../support/backups.js";
import { statusOf } from "../support/container.js";
import { rollingRestart } from "../support/crowd.js";
import { IMAGE_NAME, Podman } from "../support/podman.js";
import { needs } from "../support/programs.js";

const PUBLISHED = { address: "127.0.0.1", endpoint: "http://127.0.0.1:7080" };

/** Waits until the container serves its published port, and then runs the image's health check. */
async function ready(podman, name) {
  await until("the gateway", async () => {
    if ((await statusOf(`${PUBLISHED.endpoint}/api/health`)) === 200)
      return true;
    if (!(await stateOf(podman, name)).Running)
      assert.fail(await podman.log(name));
  });
  await podman.run("healthcheck", "run", name);
}

async function stateOf(podman, name) {
  return JSON.parse(
    await podman.run("inspect", "--format", "{{json .State}}", name),
  );
}

test("the image", async (t) => {
  const podman = await Podman.start(t);
  t.afterEach(() => podman.removeContainers());

  await t.test(
    "Compose keeps the sessions when the container is stopped, killed or replaced",
    needs("docker-compose"),
    async (t) => {
      const compose = await podman.compose("single");
      const name = "oncewire-gateway-1";
      const up = async () => {
        await compose("up", "--detach", "--no-build");
        await ready(podman, name);
      };
      const stop = async () => {
        await compose("stop");
        assert.equal((await stateOf(podman, name)).ExitCode, 0);
        assert.doesNotMatch(await podman.log(name), /\bWARN\b/);
      };
      const kill = () => podman.run("stop", "--time", "0", name);
      const remove = async () => {
        await podman.collectLogs();
        await compose("down");
      };

      await up();
      assert.equal(await statusOf("http://127.0.0.1:7081/livez"), 200);
      await rollingRestart(
        t,
        PUBLISHED,
        [stop, kill, remove].map((end) => ({ restart: () => end().then(up) })),
      );
    },
  );

  await t.test(
    "the guide's commands back up and restore with Compose",
    needs("docker-compose"),
    async () => {
      const compose = await podman.compose("single");
      async function follow(words) {
        const block = page("docs/operations/containers.md").block("sh", words);
        for (const line of block.trim().split("\n")) {
          const args = line.replace(/ \.$/, ` ${podman.folder}`).split(" ");
          await compose(...args.slice(2));
        }
        await ready(podman, "oncewire-gateway-1");
      }
      await compose("up", "--detach", "--no-build");
      await ready(podman, "oncewire-gateway-1");
      await assertRestores(PUBLISHED, {
        backUp: () => follow("log backup"),
        restore: () => follow("log restore"),
      });
      assert.ok(existsSync(`${podman.folder}/monday/hubs/chat`));
    },
  );

  await t.test(
    "two hubs with a default history rule stay within 256 MiB, also after a crash",
    async (t) => {
      const [hubs, groups, text] = [
        ["chat", "other"],
        150,
        "x".repeat(1_000_000),
      ];
      const file = `${podman.folder}/oncewire.toml`;
      await writeFile(
        file,
        hubs.map((hub) => `[[hubs.${hub}.history]]\ngroups = "**"\n`).join(""),
      );
      await podman.run(
        "run",
        "--detach",
        "--name",
        "small",
        "--memory",
        "256m",
        "--memory-swap",
        "256m",
        "--read-only",
        "--publish",
        "7080:7080",
        "--volume",
        "small:/data",
        "--volume",
        `${file}:/oncewire.toml:ro`,
        "--env",
        "ONCEWIRE_ACCESS_KEY",
        IMAGE_NAME,
        "serve",
        "--config",
        "/oncewire.toml",
      );
      await ready(podman, "small");
      assert.match(await podman.log("small"), /machine_memory_bytes=268435456/);

      // Together, the messages are larger than the container.
      await Promise.all(
        hubs.map(async (hub) => {
          const service = serviceOf(PUBLISHED, {
            hub,
            retryOptions: { maxRetries: 0 },
          });
          for (let group = 0; group < groups; group++)
            await service
              .group(`g${group}`)
              .sendToAll(text, { contentType: "text/plain" });
        }),
      );
      const assertFull = async (when) => {
        for (const hub of hubs) {
          let kept = 0;
          for (let group = 0; group < groups; group++) {
            kept += (
              await callRest(
                PUBLISHED,
                "GET",
                `${hub}/groups/g${group}/messages?last=1`,
              )
            ).value.length;
          }
          assert.equal(kept, 16, `${hub} keeps 16 MiB ${when}`);
        }
        const status = await readFile(
          `/proc/${(await stateOf(podman, "small")).Pid}/status`,
          "utf8",
        );
        t.diagnostic(
          `peak resident memory ${when}: ${/VmHWM:\s*(.*)/.exec(status)[1]}`,
        );
      };
      await assertFull("before the crash");

      await podman.run("restart", "--time", "0", "small");
      await ready(podman, "small");
      await assertFull("after the crash");
    },
  );
});
