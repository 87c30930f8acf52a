/** The campaign at its full size: `node tests/browser/campaign/run.js [--store disk|nats] [--jobs N] [--parts N]`. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { parseArgs } from "node:util";

import { runCampaign } from "./campaign.js";

const GATEWAYS = { disk: 1, nats: 3 };
const option = (value) => ({ type: "string", default: value });
const { values } = parseArgs({
  options: {
    store: option("disk"),
    jobs: option("1000"),
    parts: option("5000"),
  },
});
const size = {
  gateways: GATEWAYS[values.store],
  jobs: Number(values.jobs),
  partsMax: Number(values.parts),
};
assert.ok(size.gateways, "--store is disk or nats");
assert.ok(
  size.jobs > 10 && size.partsMax > 0,
  "--jobs is above 10, and --parts above 0",
);

// After a failure, clients would go on looking for their gateways.
let hasPassed = false;
await test(`one answer for each job, with --store ${values.store}`, async (t) => {
  const summary = await runCampaign(t, size);
  t.after(() => (hasPassed = true));
  console.log(summary.join("\n"));
});
setTimeout(() => process.exit(hasPassed ? 0 : 1), 1000).unref();
