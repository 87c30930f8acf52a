// Runs a peer's operation in Node.js. Centrifugo has no server SDK for JavaScript, so
// plain requests stand for one.

import { randomUUID } from "node:crypto";
import { Agent, request } from "node:http";
import { json } from "node:stream/consumers";
import { Queue, Worker } from "bullmq";
import { WebSocket } from "ws";
import { bytesOf, createInbox, drive, inLanes } from "./driver.js";
import * as client from "./peers.js";

/** @import { Round, Task } from "./driver.js" */

// Our client uses this package too.
Object.assign(globalThis, { WebSocket });

const agent = new Agent({ keepAlive: true, maxSockets: 100 });

/** @param {Task} task */
function publication(task) {
  // With the key, a retry is as safe as ours.
  return {
    channel: task.group,
    data: task.data,
    idempotency_key: randomUUID(),
  };
}

/** @param {Task} task */
function headersOf(task) {
  return { "X-API-Key": task.key, "Content-Type": "application/json" };
}

/**
 * @param {Task} task
 * @param {string} method
 * @param {object} body
 */
async function call(task, method, body) {
  const options = { method: "POST", headers: headersOf(task), agent };
  const response = await new Promise((resolve, reject) => {
    const sent = request(`${task.api}/${method}`, options, resolve);
    sent.on("error", reject);
    sent.end(JSON.stringify(body));
  });
  return json(response);
}

/** @param {Task} task */
function httpPublish(task) {
  return inLanes(task, () => call(task, "publish", publication(task)));
}

/**
 * @param {Task} task
 * @returns {Round}
 */
function httpBatch(task) {
  // These are the limits of our batches.
  const fitting = Math.floor(2 ** 20 / bytesOf(task).length);
  const lengthMax = Math.max(1, Math.min(100, fitting));
  const command = () => ({ publish: publication(task) });
  return async (count) => {
    for (let left = count; left > 0; left -= lengthMax) {
      const length = Math.min(left, lengthMax);
      await call(task, "batch", { commands: Array.from({ length }, command) });
    }
    return 0;
  };
}

/** @param {Task} task */
function fetchPublish(task) {
  return inLanes(task, async () => {
    const body = JSON.stringify(publication(task));
    const options = { method: "POST", headers: headersOf(task), body };
    const response = await fetch(`${task.api}/publish`, options);
    await response.json();
  });
}

/** @param {Task} task */
function work(task) {
  const inbox = createInbox(task);
  const options = { connection: { url: task.url }, concurrency: task.atOnce };
  new Worker(task.group, async (job) => inbox.add(job.data), options);
  return inbox.run;
}

/**
 * Pauses and fills BullMQ's queue, or resumes it if the count is 0. This is not timed.
 * @param {Task} task
 * @returns {Promise<Round>}
 */
async function produce(task) {
  const queue = new Queue(task.group, { connection: { url: task.url } });
  await queue.waitUntilReady();
  // The gateway keeps no completed job either.
  const job = {
    name: "job",
    data: task.data,
    opts: { removeOnComplete: true },
  };
  return async (count) => {
    if (count === 0) {
      await queue.resume();
    } else {
      await queue.pause();
      await queue.addBulk(Array(count).fill(job));
    }
    return 0;
  };
}

const operations = { httpPublish, httpBatch, fetchPublish, work, produce };
await drive(process.argv[2], { ...client, ...operations });
