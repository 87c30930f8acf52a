/**
 * The scenarios. Each has the number of its `rule`, a `title`, and `run(stage)`, which throws if the client breaks the
 * rule. With `needs(features)`, it only applies to some clients.
 *
 * A scenario must pass every client that the specification allows, on any machine. Such a client may have only one
 * request in flight, repeat a join under a new `ackId`, and have a higher level than the one under test.
 */
import { EVERY_GAP } from "./every_gap.js";
import { LEVEL_1 } from "./level1.js";
import { LEVEL_2 } from "./level2.js";
import { LEVEL_3 } from "./level3.js";
import { LEVEL_4 } from "./level4.js";

export const SCENARIOS = [LEVEL_1, LEVEL_2, LEVEL_3, LEVEL_4, EVERY_GAP]
  .flat()
  .map((scenario) => ({ ...scenario, level: Number.parseInt(scenario.rule) }));
