/** The rolling deploys at their full size: `node clients/typescript/test/deploy/run.js`. */
import { test } from "node:test";

import { runDeploys } from "./deploys.js";

test("20 rolling deploys start no job twice, and use up no attempt", async (t) => {
  t.diagnostic(
    await runDeploys(t, { jobs: 2_000, deploys: 20, jobMsMax: 3_000 }),
  );
});
