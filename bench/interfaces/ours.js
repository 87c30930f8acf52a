// The operations of Oncewire's TypeScript client that also run in a browser.

import { OncewireClient } from "oncewire-client";
import { bytesOf, createInbox, inLanes } from "./driver.js";

/** @import { Task } from "./driver.js" */

/**
 * @param {Task} task
 * @param {"json" | "protobuf"} protocol
 */
async function connect(task, protocol) {
  const client = new OncewireClient({
    getUrl: () => task.url,
    protocol,
    transport: task.transport,
  });
  await client.start();
  return client;
}

/** @param {Task} task */
export async function publishJson(task) {
  const client = await connect(task, "json");
  return inLanes(task, () => client.publish(task.group, { json: task.data }));
}

/**
 * @param {Task} task
 * @param {"json" | "protobuf"} protocol
 */
export async function publishBytes(task, protocol = "protobuf") {
  const client = await connect(task, protocol);
  const binary = bytesOf(task);
  return inLanes(task, () => client.publish(task.group, { binary }));
}

/** @param {Task} task */
export function publishBase64(task) {
  return publishBytes(task, "json");
}

/**
 * @param {Task} task
 * @param {"json" | "protobuf"} protocol
 */
async function receive(task, protocol) {
  const client = await connect(task, protocol);
  const inbox = createInbox(task);
  async function read() {
    for await (const { data } of client.group(task.group)) {
      inbox.add(protocol === "json" ? data.json : data.binary);
    }
  }
  void read();
  return inbox.run;
}

/** @param {Task} task */
export function receiveJson(task) {
  return receive(task, "json");
}

/** @param {Task} task */
export function receiveBytes(task) {
  return receive(task, "protobuf");
}

/** @param {Task} task */
export async function work(task) {
  const client = await connect(task, "json");
  const inbox = createInbox(task);
  const options = { concurrency: task.atOnce };
  void client.work(task.group, (job) => inbox.add(job.data.json), options);
  return inbox.run;
}
