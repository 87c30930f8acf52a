/**
 * The judge must not go blind. Each test records a run of a real client, deletes single deliveries from the record, and
 * expects the judge to report each of them as missed.
 */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { reference, TYPESCRIPT } from "./commands.js";
import { judge } from "./judge/judge.js";
import { sharedDeployment } from "./suite.js";
import { missMessages } from "./world/scenes.js";
import { World } from "./world/world.js";

const WITH_HANDLES = { command: TYPESCRIPT, level: 4 };
/** With the bug 2.9, the reference client gives up a leave whose session is lost, and stays in the group. */
const GIVES_UP = {
  command: reference(3, "2.9"),
  level: 3,
  features: ["strictGaps", "unknownJoins"],
};

/** By name: the client, how its token gives the groups, and the steps that it takes. Without a role, a leave is refused. */
const RUNS = {
  "a refused leave and a handle's close": [
    WITH_HANDLES,
    "named",
    [leave, openHandles, closeHandles],
  ],
  "a refused leave, and a refused join before its answer": [
    WITH_HANDLES,
    "named",
    [leaveAndJoin],
  ],
  "handles, a lost session, a leave and a join": [
    WITH_HANDLES,
    "role",
    [openHandles, missMessages, closeHandles, leaveAndJoin],
  ],
  "a leave with an unknown outcome": [GIVES_UP, "role", [leaveInLostSession]],
};

function leave({ application, groups }) {
  for (const group of groups) application.leave(group);
}

function leaveAndJoin(world) {
  leave(world);
  for (const group of world.groups) world.application.join(group);
}

function openHandles({ application, groups }) {
  for (const group of groups) application.open(group);
}

async function closeHandles(world) {
  for (const group of world.groups) world.application.closeHandles(group);
  await world.until("the handles' ends", () => {
    return world.readers.openHandles.length === 0;
  });
}

async function leaveInLostSession(world) {
  world.link.down.isStalled = true;
  leave(world);
  // Once the hub has this publish, the leaves before it have been sent.
  world.application.publish(world.groups[0]);
  const { lastId } = world.sender;
  await world.until("the publish", () =>
    world.events.some(({ event, id }) => event === "logged" && id === lastId),
  );
  await world.endSession();
  world.link.cut();
}

/**
 * Sends four messages to each group while nothing else happens. Returns the deliveries of the second and the third.
 * Whatever came before, nothing excuses a reader that gets 1, 2 and 4.
 */
async function probe(world) {
  const { events, groups, sender } = world;
  await world.settle();
  await sender.send(groups);
  const firstId = sender.lastId + 1;
  await sender.send([...groups, ...groups]);
  const { lastId } = sender;
  await sender.send(groups);
  await world.settle();
  return events.filter(
    ({ event, id }) => event === "message" && firstId <= id && id <= lastId,
  );
}

async function record(t, user, [client, access, steps]) {
  const world = new World(await sharedDeployment(1), user, user);
  await world.prepare(t, client.command, { level: client.level });
  world.features.push(...(client.features ?? []));
  await world.start({ access: [access] });
  const deliveries = [];
  for (const step of steps) {
    await step(world);
    deliveries.push(await probe(world));
  }
  assert.ok(deliveries.at(-1).length > 0, "nobody reads after the last step");
  return { events: world.events, deliveries: deliveries.flat() };
}

describe("the judge misses no deleted delivery", { concurrency: true }, () => {
  for (const [index, [name, run]] of Object.entries(RUNS).entries()) {
    test(`after ${name}`, async (t) => {
      const { events, deliveries } = await record(t, `d${index}`, run);
      for (const delivery of deliveries) {
        const { reader, id } = delivery;
        assert.deepEqual(judge(events.filter((one) => one !== delivery)), [
          `${reader} has missed ${id}, and was told of no gap`,
        ]);
      }
      t.diagnostic(`${deliveries.length} deliveries were deleted`);
    });
  }
});
