/**
 * Workers answer jobs under leases while they are killed and frozen, and gateways are killed. Each job must have exactly
 * one complete stream, and each reader its exact text.
 */
import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { fileURLToPath } from "node:url";

import { Deployment } from "../../tools/js/deployment.js";
import { startCommand } from "../../tools/js/processes.js";
import { sleep, until } from "../../tools/js/waiting.js";
import { groupOf, GROUPS } from "./answers.js";
import { call, SUBSCRIPTION } from "./connections.js";
import {
  eventSourceReader,
  KEPT,
  liveReader,
  readLate,
  REWIND,
  sdkReader,
} from "./readers.js";

const WORKER = fileURLToPath(new URL("worker_process.js", import.meta.url));
const TRANSPORTS = ["rest", "websocket"];
const WORKERS_PER_TRANSPORT = 3;
/** Some workers must be left to take over. */
const FROZEN_MAX = 2;
/** The most jobs that the slowest reader may be behind, so that neither its outbox nor the history is too short. */
const WINDOW = 16;
/** Jobs are added while a fault still waits for a running answer. */
const EXTRA_JOBS_MAX = 2_000;
/** Each kind of fault is due once in so many jobs. */
const JOBS_PER_FAULT = { worker: 50, gateway: 100 };

const TOML = `
websocket_ping_seconds = 120
session_retention_seconds = 600
outbox_messages_max = 1000000
outbox_bytes_max = 268435456
message_memory_bytes_max = 2147483648
[hubs."chat"]
history_bytes_max = 268435456
[[hubs."chat".history]]
groups = "answers.*"
messages_max = ${KEPT}`;

/** Runs at least `jobs` jobs on `gateways` gateways within test `t`, and returns the lines of a summary. */
export async function runCampaign(t, { gateways, jobs, partsMax }) {
  const deployment = await Deployment.start(t, gateways, { toml: TOML });
  const { scope } = deployment;
  const endpoints = deployment.gateways.map((gateway) => gateway.endpoint);
  // Without a backoff, a frozen WebSocket worker would get its job back each time: it is the only one with free credit.
  const settings = {
    groups: ["questions"],
    ackWaitSeconds: 3,
    deliveriesMax: 100,
    backoffSeconds: [1],
  };
  await call(endpoints, "PUT", `subscriptions/${SUBSCRIPTION}`, settings);
  // These clients know one address only.
  const balanced = async () =>
    gateways > 1 ? (await deployment.route()).endpoint : endpoints[0];
  const readers = [
    await liveReader(scope, endpoints, partsMax),
    await liveReader(scope, endpoints, partsMax),
    await sdkReader(scope, await balanced(), partsMax),
    await eventSourceReader(scope, await balanced(), partsMax),
  ];
  const { transcript } = readers[0];
  const fleet = new Fleet(deployment, [partsMax, ...endpoints]);
  const rewinds = [];
  let published = 0;
  let isOver = false;

  const publish = async () => {
    const behind = () =>
      published - Math.min(...readers.map((reader) => reader.completed()));
    const progress = () =>
      `more answers to ${published} jobs; the readers have ${readers.map((reader) => reader.completed())}`;
    for (; published < jobs || fleet.due.length > 0; published++) {
      if (published < jobs) fleet.plan(published);
      assert.ok(
        published < jobs + EXTRA_JOBS_MAX,
        `no answer to hit for: ${fleet.due.map(({ kind }) => kind)}`,
      );
      await until(progress(), () => behind() < WINDOW);
      await call(endpoints, "POST", "groups/questions/:send", published);
      if (published % 100 === 99)
        console.log(`published ${published + 1} jobs`);
    }
    await until(progress(), () => behind() === 0);
    isOver = true;
  };
  const comeLate = async (isByUrl) => {
    for (; !isOver; await sleep(200)) {
      const open = [...transcript.open.keys()];
      if (open.length === 0) continue;
      const group = groupOf(open[randomInt(open.length)]);
      const begun = linesOf(transcript.streams, group).length;
      rewinds.push({
        group,
        begun,
        ...(await readLate(scope, endpoints, partsMax, group, isByUrl)),
      });
    }
  };
  await Promise.all([publish(), comeLate(true), comeLate(false)]);
  await fleet.restart;

  // No job is left that could be answered again, so the readers have everything once they have a later message.
  const { waiting, leased, delayed, dead } = await call(
    endpoints,
    "GET",
    `subscriptions/${SUBSCRIPTION}`,
  );
  assert.deepEqual(
    { waiting, leased, delayed, dead },
    { waiting: 0, leased: 0, delayed: 0, dead: 0 },
  );
  for (const group of GROUPS)
    await call(endpoints, "POST", `groups/${group}/:send`, "finished");
  for (const reader of readers) {
    const streams = await until(
      `the last messages of ${reader.name}`,
      reader.streams,
    );
    // The SDK's streams are read concurrently, so their order is not the gateway's.
    assert.deepEqual(
      streams.map(lineOf).sort(),
      transcript.streams.map(lineOf).sort(),
      `the streams of ${reader.name}`,
    );
  }
  for (let job = 0; job < published; job++)
    assert.ok(transcript.complete.has(job), `job ${job} has a complete stream`);
  for (const rewind of rewinds)
    checkRewind(rewind, linesOf(transcript.streams, rewind.group));
  await until(
    "each worker to learn that its answer is complete",
    () => fleet.completions.length >= published,
  );
  assert.deepEqual(
    fleet.completions.map(nameOf).sort(),
    [...transcript.complete.values()].map(nameOf).sort(),
  );
  return summarise(transcript, fleet, rewinds);
}

const nameOf = ({ job, attempt }) => `job ${job}, attempt ${attempt}`;
const lineOf = (stream) =>
  `${nameOf(stream)}: ${stream.parts} parts, ${stream.end}`;
const linesOf = (streams, group) =>
  streams.filter(({ job }) => groupOf(job) === group).map(lineOf);

/** A rewind has enough consecutive streams of its group, up to one that was the newest during the join. */
function checkRewind({ streams, begun }, all) {
  const lines = streams.map(lineOf);
  assert.ok(
    lines.length >= Math.min(REWIND, begun),
    `a rewind is too short: ${lines}`,
  );
  for (let end = begun; end <= all.length; end++) {
    if (`${all.slice(Math.max(end - lines.length, 0), end)}` === `${lines}`)
      return;
  }
  assert.fail(
    `a late reader has got\n${lines.join("\n")}\nbut the newest streams were\n${all
      .slice(0, begun)
      .slice(-2 * REWIND)
      .join("\n")}`,
  );
}

/** Also fails if the faults or the late readers have missed the running answers. */
function summarise({ streams, complete }, { faults, completions }, rewinds) {
  const stale = new Set(
    streams.filter(({ end }) => end === "Stale").map(nameOf),
  );
  const counts = {};
  for (const fault of faults) {
    counts[fault.kind] = (counts[fault.kind] ?? 0) + 1;
    if (fault.signal)
      assert.ok(
        stale.has(nameOf(fault)),
        `${fault.kind}, but ${nameOf(fault)} did not end Stale`,
      );
  }
  assert.equal(
    Object.keys(counts).length,
    2 * TRANSPORTS.length + 1,
    "each kind of fault has hit a running answer",
  );
  const midAnswer = rewinds.filter(({ isMidAnswer }) => isMidAnswer).length;
  assert.ok(midAnswer > 0, "a late reader has come in mid-answer");
  const sizes = [...complete.values()].map(({ parts }) => parts);
  const overRest = completions.filter(
    ({ transport }) => transport === "rest",
  ).length;
  const survived = faults.filter(
    (fault) => !fault.signal && !stale.has(nameOf(fault)),
  ).length;
  return [
    `jobs: ${complete.size}, each with one complete stream; ${overRest} over REST, ${complete.size - overRest} over WebSocket`,
    `parts: ${sizes.reduce((sum, size) => sum + size)} in complete streams, up to ${Math.max(...sizes)} in one`,
    `faults in running answers: ${Object.entries(counts)
      .map(([kind, count]) => `${count} ${kind}`)
      .join(", ")}`,
    `attempts that ended Stale: ${streams.length - complete.size}; answers held open over a gateway's kill that went on: ${survived}`,
    `readers with the exact text: 2 live, the official SDK, EventSource, and ${rewinds.length} late, ${midAnswer} of them in mid-answer`,
  ];
}

/** The worker processes, and the faults that strike when one of them is in the middle of an answer. */
class Fleet {
  /** The faults that wait for an answer to hit. One without a `signal` kills a gateway. */
  due = [];
  /** The faults that have struck, each with the `job` and `attempt` that was running. */
  faults = [];
  /** The attempts that their workers take for complete. */
  completions = [];
  /** Resolves when the gateway that is down serves again. */
  restart;
  #workers = new Set();
  /** The frozen workers, with the `job` and `attempt` of each. */
  #frozen = new Map();

  constructor(deployment, args) {
    Object.assign(this, { deployment, args });
    for (const transport of TRANSPORTS) {
      for (let count = 0; count < WORKERS_PER_TRANSPORT; count++)
        this.#start(transport);
    }
    deployment.scope.after(async () => {
      for (const worker of [...this.#workers]) this.#kill(worker);
      await this.restart;
    });
  }

  /** Adds the faults that are due with this job. */
  plan(job) {
    if (job % JOBS_PER_FAULT.gateway === 10)
      this.due.push({ kind: "gateway killed" });
    if (job % JOBS_PER_FAULT.worker !== 0) return;
    for (const transport of TRANSPORTS) {
      this.due.push({
        kind: `${transport} worker killed`,
        transport,
        signal: "SIGKILL",
      });
      this.due.push({
        kind: `${transport} worker frozen`,
        transport,
        signal: "SIGSTOP",
      });
    }
  }

  #start(transport) {
    const errors = [];
    const onLine = (stream, line) =>
      stream === "stdout"
        ? this.#hear(worker, JSON.parse(line))
        : errors.push(line);
    const worker = {
      transport,
      ...startCommand(process.execPath, [WORKER, transport, ...this.args], {
        onLine,
      }),
    };
    worker.ended.then(() =>
      assert.ok(
        !this.#workers.has(worker),
        `a ${transport} worker has failed\n${errors.join("\n")}`,
      ),
    );
    this.#workers.add(worker);
  }

  #kill(worker) {
    this.#workers.delete(worker);
    worker.child.kill("SIGKILL");
  }

  #hear(worker, { event, job, attempt }) {
    if (event === "complete")
      return void this.completions.push({
        job,
        attempt,
        transport: worker.transport,
      });
    if (!this.#workers.has(worker)) return;
    // The worst moment to wake up is while the successor is writing.
    for (const [sleeper, held] of this.#frozen) {
      if (held.job !== job || held.attempt >= attempt) continue;
      this.#frozen.delete(sleeper);
      sleeper.child.kill("SIGCONT");
    }
    const index = this.due.findIndex((fault) => this.#canStrike(fault, worker));
    if (index >= 0)
      this.#strike({ ...this.due.splice(index, 1)[0], job, attempt }, worker);
    worker.child.stdin.write("\n");
  }

  #canStrike({ signal, transport }, worker) {
    if (!signal) return !this.restart;
    return (
      transport === worker.transport &&
      (signal === "SIGKILL" || this.#frozen.size < FROZEN_MAX)
    );
  }

  #strike(fault, worker) {
    this.faults.push(fault);
    if (fault.signal === "SIGKILL") {
      this.#kill(worker);
      this.#start(worker.transport);
    } else if (fault.signal === "SIGSTOP") {
      worker.child.kill("SIGSTOP");
      this.#frozen.set(worker, fault);
    } else {
      const { gateways } = this.deployment;
      const kills = this.faults.filter(({ signal }) => !signal).length;
      this.restart = this.deployment
        .crash(gateways[kills % gateways.length])
        .then(() => (this.restart = undefined));
    }
  }
}
