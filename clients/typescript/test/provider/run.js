/**
 * Workers call a provider with a rate limit, and release a job after its 429:
 * `node clients/typescript/test/provider/run.js`. This measures real time, so it needs a quiet machine.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  CONFIG,
  connect,
  Deployment,
  numbers,
  publishAll,
  subscriptionsOf,
  until,
} from "../support/scene.js";

const JOBS = 5_000;
const WORKERS = 3;
const LANES_PER_WORKER = 5;
const PROVIDER_CALLS_PER_SECOND = 10;
const CALL_MS = 200;
const HALF_RUN_MS = 10_000;

test("without a limit, the provider refuses most calls", async (t) => {
  const { refusedShare } = await measure(t, { deliveriesPerSecond: null });
  assert.ok(refusedShare > 0.5);
});

const SCENARIOS = {
  "on one gateway": {},
  "with workers that pull": { work: workByPulls },
  "when the leader stops": { endLeader: (gateway) => gateway.stop() },
  "when the leader is killed": { endLeader: (gateway) => gateway.kill() },
};
for (const [name, scenario] of Object.entries(SCENARIOS)) {
  test(`a limit of 9 avoids the provider's 429s ${name}`, async (t) => {
    const { refusedShare, acceptedPerSecond } = await measure(t, scenario);
    assert.ok(refusedShare <= 0.01);
    assert.ok(acceptedPerSecond >= 8);
  });
}

/** Runs the workers for 20 s. `endLeader` is called halfway, and the time until deliveries go on is added. */
async function measure(t, scenario) {
  const { deliveriesPerSecond = 9, work = workBySocket, endLeader } = scenario;
  const deployment = await Deployment.start(t, endLeader ? 3 : 1, {
    toml: CONFIG,
  });
  // The gateway that creates the hub leads it.
  const [leader] = deployment.gateways;
  const queue = await subscriptionsOf(leader).create({
    ackWaitSeconds: 30,
    deliveriesPerSecond,
  });
  const producer = await connect(t, leader);
  await publishAll(producer, queue, numbers(JOBS));
  await producer.close();

  const provider = await startProvider(t);
  const stopping = new AbortController();
  const { signal } = stopping;
  const workers = numbers(WORKERS).map(async () =>
    work({ t, route: await deployment.route(), queue, provider, signal }),
  );
  await until("the first call", () => provider.acceptedAt.length > 0);
  await sleep(HALF_RUN_MS);
  let pauseMs = 0;
  if (endLeader) {
    const before = provider.acceptedAt.length;
    deployment.down.add(leader);
    await endLeader(leader);
    // The next few calls may still be for the old leader's leases.
    const count = provider.acceptedAt.length + 5;
    await until("a new leader", () => provider.acceptedAt.length >= count);
    pauseMs = longestGap(provider.acceptedAt.slice(before - 1));
  }
  await sleep(HALF_RUN_MS);

  const { refused, acceptedAt } = provider;
  const accepted = acceptedAt.length;
  const seconds = (performance.now() - acceptedAt[0] - pauseMs) / 1_000;
  const acceptedPerSecond = accepted / seconds;
  stopping.abort();
  await Promise.all(workers);
  t.diagnostic(
    `${refused} refused, ${accepted} accepted, ${acceptedPerSecond.toFixed(2)} a second, apart from a pause of ${Math.round(pauseMs)} ms`,
  );
  return { refusedShare: refused / (refused + accepted), acceptedPerSecond };
}

/** The provider counts the calls of the last second, which is stricter than fixed windows or a token bucket. */
async function startProvider(t) {
  const provider = { acceptedAt: [], refused: 0 };
  const server = http.createServer((_, response) => {
    const now = performance.now();
    const recent = provider.acceptedAt.filter((time) => now - time < 1_000);
    if (recent.length >= PROVIDER_CALLS_PER_SECOND) {
      provider.refused++;
      response.writeHead(429).end();
      return;
    }
    provider.acceptedAt.push(now);
    setTimeout(() => response.writeHead(204).end(), CALL_MS);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  provider.url = `http://127.0.0.1:${server.address().port}`;
  return provider;
}

async function workBySocket({ t, route, queue, provider, signal }) {
  const client = await connect(t, route);
  async function handle(job) {
    const { status } = await fetch(provider.url);
    if (status === 429) await job.release();
  }
  await client.work(queue, handle, { concurrency: LANES_PER_WORKER, signal });
  await client.close();
}

async function workByPulls({ route, queue, provider, signal }) {
  const { rest } = subscriptionsOf(route);
  async function runLane() {
    while (!signal.aborted) {
      const { value } = await rest("POST", `${queue}/:pull?max=1`);
      for (const { delivery } of value) {
        const { status } = await fetch(provider.url);
        await rest("POST", `${queue}/:settle`, {
          delivery: delivery.id,
          outcome: status === 429 ? "release" : "complete",
        });
      }
    }
  }
  await Promise.all(numbers(LANES_PER_WORKER).map(runLane));
}

function longestGap(times) {
  const gaps = times.slice(1).map((time, index) => time - times[index]);
  return Math.max(...gaps);
}
