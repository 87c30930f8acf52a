/** What can happen to a world. A step takes its choices from the world's dice, however the client has behaved. */
import { setTimeout as sleep } from "node:timers/promises";

import { numbers, until } from "../support/scene.js";
import { ConsumerWorld } from "./consumer.js";
import { ROUTE_FAILURES } from "./token_route.js";
import { ACCESS, World } from "./world.js";

const STEPS_PER_ROUND = 10;
const PAUSES_MS = [0, 0, 10, 50, 200, 1_200];

/** Takes one round of random steps, with messages and pauses between them. */
export async function disturb(world, steps) {
  const { dice, groups } = world;
  for (const _ of numbers(STEPS_PER_ROUND)) {
    await dice.pick(steps)(world);
    await world.send(groups);
    await sleep(dice.pick(PAUSES_MS));
  }
}

function openHandle(world) {
  const { dice, groups } = world;
  const group = dice.pick(groups);
  const rewind = dice.pick([undefined, undefined, 0, 3, 30]);
  world.open(group, group.startsWith("plain.") ? {} : { rewind });
}

function closeHandle(world) {
  const record = world.dice.pick(world.openHandles);
  if (!record) return;
  world.note(`${record.name} closes`);
  record.handle.close();
}

/** Closes all handles of a group, and opens another once the leave is under way. */
async function reopenGroup(world) {
  const group = world.dice.pick(world.groups);
  world.closeHandles(group);
  await sleep(2);
  world.open(group, {});
}

function joinOrLeave(world) {
  // Each join of the last group would repeat its `rewind_on_join`.
  const group = world.dice.pick(world.groups.slice(0, -1));
  world.call(world.dice.pick(["join", "join", "leave"]), group);
}

function publish(world) {
  const { dice, groups } = world;
  for (let count = dice.pick([1, 4]); count > 0; count--) {
    const noEcho = dice.pick([false, true]);
    world.publish(dice.pick(groups), dice.pick([0, 0, 0, 8_000]), noEcho);
  }
}

function sendLarge(world) {
  return world.send([world.dice.pick(world.groups)], 30_000);
}

/** Sends about as many messages as the short history keeps. */
function sendMany(world) {
  const count = world.dice.pick([12, 18, 22]);
  return world.send(Array(count).fill(world.groups[1]));
}

function sendExpiring(world) {
  return world.send(world.groups, 0, 1);
}

function sendToSome(world) {
  const { dice, groups, client, user } = world;
  const [selection, optional] = dice.pick([
    [{ filter: "userId ne 'nobody'" }, false],
    [{ excludedConnections: ["nobody"] }, false],
    [{ filter: `userId ne '${user}'` }, true],
    [{ excludedConnections: [client.connectionId ?? "nobody"] }, true],
  ]);
  return world.sendToSome(dice.pick(groups), selection, optional);
}

/** Stops a consumer. It may stay down for the next steps. */
async function stop(world) {
  const { dice } = world;
  const way = dice.pick(["close", "suspend", "kill", "kill"]);
  const staysDown = dice.pick([false, false, true]);
  // The consumer is then in the middle of these messages.
  await world.send([...world.groups, ...world.groups]);
  await sleep(dice.pick([0, 5, 40]));
  await world.stop(way);
  if (!staysDown) world.restart();
}

function hang(world) {
  world.hang(world.dice.pick(["before", "after"]));
}

/** Stops a consumer that has not processed the messages of a lost session. Chance alone seldom does that. */
async function stopBehind(world) {
  hang(world);
  await world.send([...world.groups, ...world.groups]);
  await loseSession(world);
  await sleep(world.dice.pick([50, 1_200]));
  await stop(world);
}

function restart(world) {
  world.restart();
}

function sendJob(world) {
  return world.send([world.queue]);
}

function cut(world) {
  world.note("the link is cut");
  world.link.cut();
}

function worsenLink(world) {
  const { dice, link } = world;
  const conditions = dice.pick([
    { isStalled: true },
    { isStalled: true },
    { delayMs: 40 },
    { delayMs: 400 },
    { bytesPerSecond: 2_000 },
    { bytesPerSecond: 20_000 },
  ]);
  const directions = dice.pick([["up"], ["down"], ["up", "down"]]);
  world.note(`the link has ${JSON.stringify(conditions)}: ${directions}`);
  for (const name of directions) Object.assign(link[name], conditions);
}

function goOffline(world) {
  world.note("the link refuses connections");
  world.link.isRefusing = true;
  cut(world);
}

function mendLink(world) {
  if (world.dice.pick([true, false])) cut(world);
  world.note("the link is mended");
  world.link.mend();
}

function failRoute(world) {
  const { dice, route } = world;
  const failure = dice.pick(ROUTE_FAILURES);
  const calls = dice.pick([1, 2, Infinity]);
  world.note(`the route ${failure}, for ${calls} calls`);
  route.fail(failure, calls);
}

async function loseSession(world) {
  const { connectionId } = world.client;
  if (!connectionId) return;
  world.note("the server ends the session");
  world.endedSessions.add(connectionId);
  world.record({ event: "sessionEnd" });
  await world.hub.request("DELETE", `connections/${connectionId}`);
}

async function revoke(world) {
  world.note("the tokens are revoked");
  world.hasChangedRights = true;
  world.record({ event: "rights" });
  await world.hub.revokeTokens(world.user);
}

async function changeRights(world) {
  const { dice, groups } = world;
  world.setAccess(dice.pick(groups), dice.pick([...ACCESS, "none"]));
  if (dice.pick([true, true, false])) await revoke(world);
}

/** Takes a group away and gives it back, while the gateway's answers don't get through. Chance alone seldom does that. */
async function flickerRights(world) {
  const { dice, groups, link, route } = world;
  const group = dice.pick(groups);
  const access = dice.pick(ACCESS);
  route.beforeAnswer = () => {
    world.note("the link stalls: down");
    link.down.isStalled = true;
  };
  world.setAccess(group, "none");
  await revoke(world);
  // The client may be in no state to ask for a token.
  let polls = 0;
  await until("the new token", () => !route.beforeAnswer || ++polls > 20);
  await world.send([group]);
  await world.send([group]);
  world.setAccess(group, access);
  await revoke(world);
  cut(world);
}

export const SENDS = [
  publish,
  publish,
  sendLarge,
  sendMany,
  sendExpiring,
  sendToSome,
];
const USES = [
  openHandle,
  openHandle,
  closeHandle,
  reopenGroup,
  joinOrLeave,
  sendJob,
  ...SENDS,
];
export const FAULTS = [
  cut,
  worsenLink,
  worsenLink,
  worsenLink,
  goOffline,
  mendLink,
  mendLink,
  failRoute,
  failRoute,
];
export const LOSSES = [loseSession, loseSession, loseSession];
export const RESTARTS = [
  stop,
  stop,
  stop,
  stopBehind,
  hang,
  restart,
  restart,
  restart,
];
export const CHANGES = [revoke, changeRights, changeRights, flickerRights];

/** The class and the steps of each kind of world. In the first, nothing excuses a gap. */
export const KINDS = {
  "bad links": [World, [...USES, ...FAULTS]],
  "lost sessions": [World, [...USES, ...FAULTS, ...LOSSES]],
  "changing rights": [World, [...USES, ...FAULTS, ...CHANGES]],
  everything: [World, [...USES, ...FAULTS, ...LOSSES, ...CHANGES]],
  restarts: [ConsumerWorld, [...SENDS, ...RESTARTS, ...LOSSES]],
  "restarts on bad links": [
    ConsumerWorld,
    [...SENDS, ...RESTARTS, ...FAULTS, ...LOSSES],
  ],
};
