/**
 * Upgrades a cluster of an earlier release to this build, one gateway at a time.
 */
import { test } from "node:test";

import { Deployment } from "../../tools/js/deployment.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { sleep } from "../../tools/js/waiting.js";
import { rollingRestart } from "../support/crowd.js";
import { run } from "../support/programs.js";

const RELEASE = "0528abf9";
/** How long each mix of builds serves the clients. */
const MIXED_MS = 15_000;

const build = await run(repositoryFile("tests/upgrade/build-release"), [
  RELEASE,
]);

test(`a rolling upgrade from ${RELEASE} loses nothing`, async (t) => {
  const deployment = await Deployment.start(t, 3, {
    toml: "session_retention_seconds = 600\n",
    program: build.stdout.trim(),
  });
  const { endpoint } = await deployment.route();
  const upgrades = deployment.gateways.map((gateway) => ({
    async restart() {
      deployment.down.add(gateway);
      await gateway.stop();
      gateway.program = binary("oncewire");
      await gateway.launch();
      deployment.down.delete(gateway);
      await sleep(MIXED_MS);
    },
  }));
  await rollingRestart(t, { endpoint, address: "127.0.0.1" }, upgrades, {
    clients: 60,
  });
});
