/**
 * The official client in `oncewire-soak --cluster`. Arguments: URL, hub, group. `tests/faults/soak/src/cluster/official.rs` says
 * what it reads and writes.
 */
import readline from "node:readline";

import { Client, NO_RETRIES } from "./client.js";
import { Recorder } from "./history.js";

const [url, hub, group] = process.argv.slice(2);
const client = Client.create({ after() {} }, undefined, { url, ...NO_RETRIES });
const recorder = new Recorder(
  { push: (event) => console.log(JSON.stringify(event)) },
  client,
  hub,
);

let ackId = 1;
await client.start();
await recorder.join(group, ackId);
const input = readline
  .createInterface({ input: process.stdin })
  .on("close", () => process.exit(0));
for await (const text of input) await recorder.send(group, text, ++ackId);
