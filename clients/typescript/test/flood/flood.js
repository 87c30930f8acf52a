/** One group floods an ordered subscription, while another session publishes to a group of its own. */
import assert from "node:assert/strict";

import { fetchRest } from "../../../../tests/tools/js/service.js";
import { sleep } from "../../../../tests/tools/js/waiting.js";
import { connect, subscriptionsOf, within } from "../support/scene.js";

const LANES = 16;
const JOB_MS = 100;
/** The number of the flood's transactions in flight. */
const FLOODERS = 4;

/** Publishes to `group` until `isOver`. Calls `onRefused` for each 429. */
async function flood(gateway, group, { jobBytes, isOver, onRefused }) {
  const message = { group, dataType: "text", data: "x".repeat(jobBytes) };
  const count = Math.min(100, Math.ceil(500_000 / jobBytes));
  const json = { messages: Array(count).fill(message) };
  while (!isOver()) {
    const path = "chat/:transaction";
    const { status } = await fetchRest(gateway, "POST", path, { json });
    if (status === 202) continue;
    assert.equal(status, 429);
    onRefused();
    await sleep(20);
  }
}

/**
 * Floods until `seconds` after the first 429, and checks that each job of the other group starts meanwhile. Returns
 * the longest time from such a publish to its start, in milliseconds, and the subscription's last status.
 */
export async function runFlood(t, gateways, { seconds, jobBytes, settings }) {
  const { create, status } = subscriptionsOf(gateways[0]);
  const groups = ["tenant.*"];
  const name = await create({ groups, ordered: true, ...settings });
  const worker = await connect(t, gateways[0]);
  const bystander = await connect(t, gateways.at(-1));
  const stop = new AbortController();
  let onStart;
  const handle = (job) =>
    job.group === "tenant.flood" ? sleep(JOB_MS) : onStart();
  const options = { concurrency: LANES, signal: stop.signal };
  const working = worker.work(name, handle, options);

  let endsAt = Infinity;
  const isOver = () => performance.now() >= endsAt || stop.signal.aborted;
  const onRefused = () =>
    (endsAt = Math.min(endsAt, performance.now() + seconds * 1_000));
  let longestMs = 0;
  async function publishOthers() {
    for (let isLast = false; !isLast; await sleep(JOB_MS)) {
      isLast = isOver();
      const started = new Promise((resolve) => (onStart = resolve));
      const publishedAt = performance.now();
      const published = bystander.publish("tenant.other", { text: "job" });
      await within("the other group's job", Promise.all([started, published]));
      longestMs = Math.max(longestMs, performance.now() - publishedAt);
    }
  }
  const floods = Array.from({ length: FLOODERS }, (_, index) => {
    const gateway = gateways[index % gateways.length];
    return flood(gateway, "tenant.flood", { jobBytes, isOver, onRefused });
  });
  try {
    await Promise.all([publishOthers(), ...floods]);
    const last = await status(name);
    assert.equal(last.stalled, false);
    return { longestMs, status: last };
  } finally {
    stop.abort();
    await working;
  }
}
