/** The guide's worker: `node worker.js URL SUBSCRIPTION LOG`. A job is a number and a time in milliseconds. */
import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

import { OncewireClient } from "oncewire-client";

const [url, subscription, log] = process.argv.slice(2);
const client = new OncewireClient({ getUrl: () => url });
await client.start();

async function handle({ data, attempt, signal }) {
  const { number, ms } = data.json;
  appendFileSync(log, `${JSON.stringify({ number, attempt })}\n`);
  await sleep(ms, undefined, { signal });
}

const working = client.work(subscription, handle, { concurrency: 8 });
console.log("working");
await working;
await client.close();
