// Runs an operation of Oncewire's TypeScript package in Node.js.

import { Hub } from "oncewire-client/server";
import { drive, inLanes } from "./driver.js";
import * as client from "./ours.js";

/** @import { Round, Task } from "./driver.js" */

/** @param {Task} task */
function hubPublish(task) {
  const hub = new Hub("chat", { connectionString: task.connectionString });
  return inLanes(task, () => hub.publish(task.group, { json: task.data }));
}

/**
 * @param {Task} task
 * @returns {Round}
 */
function hubPublishMany(task) {
  const hub = new Hub("chat", { connectionString: task.connectionString });
  const message = () => ({ group: task.group, data: { json: task.data } });
  return async (count) => {
    const messages = Array.from({ length: count }, message);
    return count - (await hub.publishMany(messages));
  };
}

await drive(process.argv[2], { ...client, hubPublish, hubPublishMany });
