/** A small run of the campaign. `campaign/run.js` has the full size, and the cluster. */
import { test } from "node:test";

import { runCampaign } from "../campaign/campaign.js";

test("each job has one complete answer at every reader while workers and the gateway fail", async (t) => {
  const summary = await runCampaign(t, {
    gateways: 1,
    jobs: 20,
    partsMax: 100,
  });
  for (const line of summary) t.diagnostic(line);
});
