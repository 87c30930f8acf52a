/** `Client` and `AsyncClient`. The deliberate bugs of `adapters/bugs.py` show that the worlds and the judge can fail. */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { python } from "./commands.js";
import { describeClient, sharedDeployment } from "./suite.js";
import { killInHandler, loseTombstone } from "./world/scenes.js";
import { World } from "./world/world.js";

/** By function of `bugs.py`, a step that provokes the bug, and what the judge must then say. The worlds take these steps too. */
const BUGS = {
  take_unknown_for_not_executed: [loseTombstone, /was published twice/],
  save_the_place_too_early: [killInHandler, /and was told of no gap/],
};

describeClient(4, {
  Client: python("Client"),
  AsyncClient: python("AsyncClient"),
});

describe("the judge catches", { concurrency: true }, () => {
  for (const [bug, [step, verdict]] of Object.entries(BUGS)) {
    test(`the bug ${bug}`, async (t) => {
      const world = new World(await sharedDeployment(1), bug, bug);
      await world.prepare(t, python("Client", bug), { level: 4 });
      await world.start({ isConsumer: true });
      await step(world);
      await assert.rejects(world.settle(), verdict);
    });
  }
});
