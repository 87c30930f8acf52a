/**
 * The cluster of deploy/cluster with its own settings: three NATS servers, three gateways and haproxy.
 */
import { test } from "node:test";

import { composeUp } from "../support/compose.js";
import { rollingRestart } from "../support/crowd.js";

test("5,000 official clients lose nothing in a rolling restart", async (t) => {
  const all = await composeUp(t, "cluster");
  await rollingRestart(
    t,
    all.balancer,
    [all["gw-1"], all["gw-2"], all["gw-3"]],
    { clients: 5_000, groups: 100, pauseMs: 3_000 },
  );
  await Promise.all(
    Object.values(all).map(({ daemon }) => daemon.stop("SIGKILL")),
  );
});
