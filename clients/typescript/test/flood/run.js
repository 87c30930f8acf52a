/** The flood at its full size, with default settings. It is timed, so set ONCEWIRE_BIN_DIR to a release build. */
import assert from "node:assert/strict";

import { onEachDeployment } from "../support/scene.js";
import { runFlood } from "./flood.js";

for (const jobBytes of [100, 20_000]) {
  const name = `beside a flood of ${jobBytes}-byte jobs, each other job starts within 2 s`;
  onEachDeployment(name, async (t, { gateways }) => {
    const options = { seconds: 60, jobBytes };
    const { longestMs, status } = await runFlood(t, gateways, options);
    t.diagnostic(
      `longest wait ${Math.round(longestMs)} ms, ${status.held} jobs held`,
    );
    assert.ok(longestMs <= 2_000, `a job waited ${longestMs} ms`);
  });
}
