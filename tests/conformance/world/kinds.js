/** The kinds of world, and the course that each takes. */
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

import { countInterruptions } from "../judge/interruptions.js";
import { Dice } from "./dice.js";
import * as scenes from "./scenes.js";
import * as steps from "./steps.js";

const STEPS_PER_ROUND = 10;
const PAUSES_MS = [0, 0, 10, 50, 200, 1_200];
const WHOLES = ["transaction", "stream"];
/** How often a world tries to interrupt a transaction or a stream. On a busy machine, the fault can come too early. */
const ATTEMPTS_MAX = 20;

const interruptions = (fault) =>
  WHOLES.map((whole) => scenes.interrupt(fault, whole));

const SENDS = [
  steps.publish,
  steps.publish,
  steps.publishInvalid,
  steps.publishTransaction,
  steps.writeStream,
  steps.sendLarge,
  steps.sendMany,
  steps.sendExpiring,
  steps.sendToSome,
  steps.sendTransaction,
  steps.sendStreams,
];
const USES = [
  steps.openHandle,
  steps.openHandle,
  steps.closeHandle,
  steps.reopenGroup,
  steps.joinOrLeave,
  steps.sendJob,
  ...SENDS,
];
const FAULTS = [
  steps.cut,
  steps.worsenLink,
  steps.worsenLink,
  steps.worsenLink,
  steps.worsenLink,
  steps.goOffline,
  steps.mendLink,
  steps.mendLink,
  steps.failRoute,
  steps.failRoute,
  ...interruptions("cut"),
];
const LOSSES = [
  steps.loseSession,
  steps.loseSession,
  steps.loseSession,
  ...interruptions("sessionEnd"),
];
const RESTARTS = [
  steps.stop,
  steps.stop,
  steps.stop,
  steps.stopBehind,
  steps.hang,
  steps.restart,
  steps.restart,
  steps.restart,
  scenes.killInHandler,
  ...interruptions("stop"),
];
const CHANGES = [
  steps.revoke,
  steps.changeRights,
  steps.changeRights,
  steps.flickerRights,
];
const CRASHES = Array(5).fill(steps.crashGateway);
/** Over HTTP, each kind of world has these too. */
const HTTP_FAULTS = Array(6).fill(steps.failRequest);

/**
 * A world first takes the steps of its `opening`. Then the fault that it `interrupts` with must strike inside a
 * transaction, and inside a stream. Then it takes random `steps`. `access` limits how its token gives the groups.
 * The kit uses a kind from its `level` on.
 */
export const KINDS = [
  {
    // Nothing excuses a gap here.
    name: "bad links",
    level: 1,
    opening: [steps.publishInvalid, scenes.failEachRequest],
    interrupts: "cut",
    steps: [...USES, ...FAULTS],
  },
  {
    name: "lost sessions",
    level: 1,
    opening: [
      scenes.missMessages,
      scenes.missWholeHistory,
      scenes.loseTombstone,
    ],
    interrupts: "sessionEnd",
    steps: [...USES, ...FAULTS, ...LOSSES, scenes.loseTombstone],
  },
  {
    name: "changing rights",
    level: 4,
    steps: [...USES, ...FAULTS, ...CHANGES],
  },
  {
    name: "lost sessions and changing rights",
    level: 4,
    access: ["named", "both"],
    opening: [scenes.missMessages, scenes.missTooMuch],
    interrupts: "sessionEnd",
    steps: [...USES, ...FAULTS, ...LOSSES, ...CHANGES],
  },
  {
    name: "restarts",
    level: 3,
    isConsumer: true,
    access: ["named"],
    opening: [scenes.missMessages],
    interrupts: "stop",
    steps: [...SENDS, ...RESTARTS, ...LOSSES],
  },
  {
    name: "restarts on bad links",
    level: 3,
    isConsumer: true,
    steps: [...SENDS, ...RESTARTS, ...FAULTS, ...LOSSES, scenes.loseTombstone],
  },
  {
    name: "restarts and changing rights",
    level: 4,
    isConsumer: true,
    opening: [scenes.regainHistory],
    steps: [
      ...SENDS,
      ...RESTARTS,
      ...FAULTS,
      ...LOSSES,
      ...CHANGES,
      scenes.deployWithoutRight,
    ],
  },
  {
    // Nor here.
    name: "crashing gateways",
    level: 1,
    needsOwnGateways: true,
    opening: [steps.crashGateway],
    steps: [...USES, ...FAULTS, ...CRASHES],
  },
];

/** Takes a prepared world through its kind's course. Throws if the client breaks a promise. */
export async function play(world, kind, rounds) {
  await world.start(kind);
  for (const step of kind.opening ?? []) {
    await step(world);
    await world.settle();
  }
  for (const whole of kind.interrupts ? WHOLES : []) {
    await reach(world, kind.interrupts, whole);
  }
  // The attempts above must not change the steps below.
  world.dice = new Dice(`${world.seed} rounds`);
  const choices = world.balancer ? [...kind.steps, ...HTTP_FAULTS] : kind.steps;
  for (let round = 0; round < rounds; round++) {
    await disturb(world, choices, STEPS_PER_ROUND);
    await world.settle();
  }
  await disturb(world, choices, STEPS_PER_ROUND / 2);
  await world.close();
}

async function reach(world, fault, whole) {
  if (whole === "stream" && !world.hasStreams) return;
  const count = () => countInterruptions(world.events, fault, whole);
  for (let attempts = 0; count() === 0; attempts++) {
    assert.ok(attempts < ATTEMPTS_MAX, `no ${fault} came inside a ${whole}`);
    await scenes.interrupt(fault, whole)(world);
    await world.settle();
  }
}

/** Takes random steps, with messages and pauses between them. Some groups stay quiet, so that their places differ. */
async function disturb(world, choices, count) {
  const { dice, groups, sender } = world;
  for (let taken = 0; taken < count; taken++) {
    await dice.pick(choices)(world);
    await sender.send(groups.filter(() => dice.pick([true, true, false])));
    await sleep(dice.pick(PAUSES_MS));
  }
}
