/** Rolling deploys of four workers, each of which is replaced after a SIGTERM. */
import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { fileURLToPath } from "node:url";

import { startCommand } from "../../../../tests/tools/js/processes.js";
import {
  CONFIG,
  connect,
  Deployment,
  numbers,
  publishAll,
  subscriptionsOf,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "../support/scene.js";

const WORKERS = 4;
const SCRIPT = fileURLToPath(new URL("worker.js", import.meta.url));

/** Fails if a job starts twice or uses up an attempt. Returns a summary. */
export async function runDeploys(t, { jobs, deploys, jobMsMax }) {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = gateways;
  const { create, status } = subscriptionsOf(gateway);
  // With one attempt, any that is used up leaves a dead letter.
  const name = await create({ deliveriesMax: 1, ackWaitSeconds: 60 });
  const log = path.join(await temporaryDirectory(t), "starts");
  const producer = await connect(t, gateway);
  const start = async () => startWorker(t, [await urlOf(gateway), name, log]);
  const workers = await Promise.all(numbers(WORKERS).map(start));

  // Each replacement has its share of the jobs, so all of them happen under load.
  const replacements = deploys * WORKERS;
  let published = 0;
  let underLoad = 0;
  const exits = [];
  for (const step of numbers(replacements)) {
    const share = [];
    while (published < (jobs * step) / replacements) {
      share.push({ number: ++published, ms: Math.random() * jobMsMax });
    }
    const replacement = await start();
    await publishAll(producer, name, share);
    if ((await status(name)).outstanding > 0) underLoad++;
    const old = workers.shift();
    workers.push(replacement);
    exits.push(await old.stop());
  }
  const { released, deadLettered } = await until("all jobs", async () => {
    const counters = await status(name);
    return counters.completed + counters.deadLettered === jobs && counters;
  });

  const lines = (await readFile(log, "utf8")).trim().split("\n");
  const starts = lines.map((line) => JSON.parse(line));
  const started = starts.map(({ number }) => number);
  assert.deepEqual(
    started.sort((one, other) => one - other),
    numbers(jobs),
  );
  assert.deepEqual(
    starts.filter(({ attempt }) => attempt !== 1),
    [],
  );
  assert.equal(deadLettered, 0);
  assert.deepEqual(exits.flat(), []);
  return `${jobs} jobs, ${starts.length} starts, ${deadLettered} dead letters, ${released} releases; ${replacements} workers replaced, ${underLoad} of them while jobs were leased`;
}

/** `stop` resolves to what the process has written to its standard error. */
async function startWorker(t, args) {
  const output = { stdout: [], stderr: [] };
  const { child, ended } = startCommand(process.execPath, [SCRIPT, ...args], {
    onLine: (stream, line) => output[stream].push(line),
  });
  t.after(() => child.kill("SIGKILL"));
  await until("a worker", () => output.stdout.includes("working"));
  const stop = async () => {
    child.kill("SIGTERM");
    await within("the worker's exit", ended);
    return output.stderr;
  };
  return { stop };
}
