/**
 * The image and the single gateway's compose file on a real engine. Run it with `tests/run --only containers`.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { readFile, writeFile } from "node:fs/promises";
import { test } from "node:test";

import { clientUrl } from "../../tools/js/client.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { callRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { assertRestores } from "../support/backups.js";
import { statusOf } from "../support/container.js";
import { rollingRestart } from "../support/crowd.js";
import { IMAGE_NAME, Podman } from "../support/podman.js";
import { needs } from "../support/programs.js";

const PUBLISHED = { address: "127.0.0.1", endpoint: "http://127.0.0.1:7080" };
const BURST_MESSAGES = 100;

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

async function peakMemory(podman, name) {
  const { Pid } = await stateOf(podman, name);
  const status = await readFile(`/proc/${Pid}/status`, "utf8");
  return /VmHWM:\s*(.*)/.exec(status)[1];
}

/** Adds up the series of a metric. */
function sumOf(metrics, name) {
  const series = new RegExp(`^${name}(?:\\{.*\\})? (\\S+)$`, "gm");
  let sum = 0;
  for (const [, value] of metrics.matchAll(series)) sum += Number(value);
  return sum;
}

/** Publishes messages of 128 bytes to the group `room`, `BURST_MESSAGES` at a time. */
async function publishBursts(t, bursts) {
  const token = { userId: "publisher", roles: ["webpubsub.sendToGroup"] };
  const url = await clientUrl(PUBLISHED.endpoint, token);
  const publisher = await JsonClient.connect(t, url);
  const data = "x".repeat(128);
  const message = {
    type: "sendToGroup",
    group: "room",
    dataType: "text",
    data,
  };
  let ackId = 0;
  for (let burst = 0; burst < bursts; burst++) {
    // The frames must arrive together.
    publisher.socket._socket.cork();
    for (let index = 0; index < BURST_MESSAGES; index++) {
      ackId++;
      publisher.send({ ...message, ackId });
    }
    publisher.socket._socket.uncork();
    const ack = await publisher.ack(ackId);
    assert.ok(ack.success);
  }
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
        for (const line of block
          .replace(/\\\n */g, "")
          .trim()
          .split("\n")) {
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
      const countKept = async (when) => {
        let keptByAll = 0;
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
          assert.ok(kept > 0, `${hub} has history ${when}`);
          keptByAll += kept;
        }
        return keptByAll;
      };
      // The pool of 32 MiB holds 33 messages. A cut can free one more than it must in each hub.
      const assertFull = async (when) => {
        const keptByAll = await countKept(when);
        assert.ok(keptByAll >= 31 && keptByAll <= 33, `${keptByAll} ${when}`);
        const peak = await peakMemory(podman, "small");
        t.diagnostic(`peak resident memory ${when}: ${peak}`);
      };
      // The last cut is written after the last message has been acknowledged.
      await until(
        "the last cut",
        async () => (await countKept("so far")) <= 33,
      );
      await assertFull("before the crash");

      await podman.run("restart", "--time", "0", "small");
      await ready(podman, "small");
      await assertFull("after the crash");
    },
  );

  await t.test(
    "a container that holds bursts for absent members starts again with all of them",
    async (t) => {
      const { memory, members, bursts } = IS_FULL_SIZE
        ? { memory: "1g", members: 2000, bursts: 200 }
        : { memory: "256m", members: 500, bursts: 100 };
      const options = ["--detach", "--name", "bursts"];
      options.push("--memory", memory, "--memory-swap", memory);
      options.push("--publish", "7080:7080", "--publish", "7081:7081");
      options.push("--env", "ONCEWIRE_ACCESS_KEY");
      options.push("--env", "ONCEWIRE_SESSION_RETENTION_SECONDS=3600");
      await podman.run("run", ...options, IMAGE_NAME);
      await ready(podman, "bursts");

      for (let member = 0; member < members; member++) {
        const token = { userId: `member${member}`, groups: ["room"] };
        const url = await clientUrl(PUBLISHED.endpoint, token);
        const client = await JsonClient.connect(t, url);
        await client.connected();
        const closed = once(client.socket, "close");
        client.socket.terminate();
        await closed;
      }
      await publishBursts(t, bursts);

      async function assertFits(when) {
        const response = await fetch("http://127.0.0.1:7081/metrics");
        const metrics = await response.text();
        const charged = sumOf(metrics, "oncewire_memory_charged_bytes");
        const peak = await peakMemory(podman, "bursts");
        t.diagnostic(`${when}: ${charged} bytes charged, a peak of ${peak}`);
        assert.equal(sumOf(metrics, "oncewire_sessions"), members + 1, when);
        assert.ok(charged < sumOf(metrics, "oncewire_memory_limit_bytes"));
      }
      await assertFits("before the stop");
      // A clean stop writes a checkpoint.
      await podman.run("restart", "--time", "600", "bursts");
      await ready(podman, "bursts");
      await assertFits("after the start");
    },
  );
});
