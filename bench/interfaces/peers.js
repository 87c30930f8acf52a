// The operations of centrifuge, Centrifugo's client, which also run in a browser.

import { Centrifuge } from "centrifuge";
import { Centrifuge as ProtobufCentrifuge } from "centrifuge/build/protobuf";
import { bytesOf, createInbox, inLanes } from "./driver.js";

/** @import { TransportEndpoint } from "centrifuge" */
/** @import { Task } from "./driver.js" */

/**
 * @param {Task} task
 * @param {typeof Centrifuge | typeof ProtobufCentrifuge} Client
 */
async function connect(task, Client) {
  /** @type {TransportEndpoint[]} */
  const streaming = [{ transport: "http_stream", endpoint: task.url }];
  const client = new Client(task.transport === "http" ? streaming : task.url, {
    token: task.token,
    emulationEndpoint: new URL("/emulation", task.api).href,
  });
  client.connect();
  await client.ready();
  return client;
}

/** @param {Task} task */
export async function publishJson(task) {
  const client = await connect(task, Centrifuge);
  return inLanes(task, () => client.publish(task.group, task.data));
}

/** @param {Task} task */
export async function publishBytes(task) {
  const client = await connect(task, ProtobufCentrifuge);
  const bytes = bytesOf(task);
  return inLanes(task, () => client.publish(task.group, bytes));
}

/**
 * @param {Task} task
 * @param {typeof Centrifuge | typeof ProtobufCentrifuge} Client
 */
async function receive(task, Client) {
  const client = await connect(task, Client);
  const inbox = createInbox(task);
  const subscription = client.newSubscription(task.group);
  subscription.on("publication", ({ data }) => inbox.add(data));
  subscription.subscribe();
  await subscription.ready();
  return inbox.run;
}

/** @param {Task} task */
export function receiveJson(task) {
  return receive(task, Centrifuge);
}

/** @param {Task} task */
export function receiveBytes(task) {
  return receive(task, ProtobufCentrifuge);
}
