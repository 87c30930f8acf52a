/**
 * What can happen to a world. A step takes its choices from the world's dice, however the client has behaved. One that
 * needs a feature which the client lacks does nothing.
 */
import { setTimeout as sleep } from "node:timers/promises";

import { REQUEST_FAILURES } from "./balancer.js";
import { ROUTE_FAILURES } from "./token_route.js";
import { ACCESS } from "./world.js";

/** How many equal messages follow each other in a transaction. */
const RUNS = [[2], [1, 3], [3, 1, 2], [1, 1, 4]];

/** Waits a little for something that the client may be in no state to do. */
export async function waitBriefly(world, condition) {
  let polls = 0;
  await world.until("a short wait", () => condition() || ++polls > 40);
}

// Readers

export function openHandle(world) {
  if (!world.can("handles")) return;
  const group = world.dice.pick(world.groups);
  const rewind = world.dice.pick([undefined, undefined, 0, 3, 30]);
  const hasHistory = !group.startsWith("plain.");
  world.application.open(group, hasHistory ? rewind : undefined);
}

export function closeHandle({ dice, readers, application }) {
  const handle = dice.pick(readers.openHandles);
  if (handle) application.close(handle);
}

/** Closes all handles of a group, and opens another once the leave is under way. */
export async function reopenGroup(world) {
  if (!world.can("handles")) return;
  const group = world.dice.pick(world.groups);
  world.application.closeHandles(group);
  await sleep(2);
  world.application.open(group);
}

export function joinOrLeave(world) {
  if (!world.can("leave")) return;
  const { dice, groups, application } = world;
  application[dice.pick(["join", "join", "leave"])](dice.pick(groups));
}

// What the client publishes

export function publish(world) {
  const { dice, groups, application } = world;
  for (let count = dice.pick([1, 4]); count > 0; count--) {
    application.publish(dice.pick(groups), {
      bytes: dice.pick([0, 0, 0, 8_000]),
      noEcho: dice.pick([false, true]) && world.has("noEcho"),
      queue: dice.pick([false, true, true]) && world.has("queue"),
    });
  }
}

/** The publishes around the invalid one must not suffer from it. */
export function publishInvalid(world) {
  if (!world.has("tombstones")) return;
  publish(world);
  const queue = world.dice.pick([false, true]) && world.has("queue");
  world.application.publishInvalid({ queue });
  publish(world);
}

export function publishTransaction(world) {
  if (!world.has("transactions")) return;
  world.application.publishTransaction(...pickTransaction(world));
}

export function writeStream(world) {
  if (!world.has("streams")) return;
  const { dice, groups, application } = world;
  const bytes = dice.pick([0, 2_000]);
  application.writeStream(dice.pick(groups), dice.pick([1, 6]), bytes);
}

// What others send

export function sendLarge({ dice, groups, sender }) {
  return sender.send([dice.pick(groups)], { bytes: 30_000 });
}

/** Sends about as many messages as the short history keeps. */
export function sendMany({ dice, groups, sender }) {
  return sender.send(Array(dice.pick([12, 18, 22])).fill(groups[1]));
}

export function sendExpiring({ groups, sender }) {
  return sender.send(groups, { ttlSeconds: 1 });
}

export function sendToSome({ dice, groups, sender, application, user }) {
  const [query, optional] = dice.pick([
    [{ filter: "userId ne 'nobody'" }, false],
    [{ excluded: "nobody" }, false],
    [{ filter: `userId ne '${user}'` }, true],
    [{ excluded: application.connectionId }, true],
  ]);
  return sender.sendToSome(dice.pick(groups), query, optional);
}

export function sendTransaction(world) {
  return world.sender.sendTransaction(...pickTransaction(world));
}

function pickTransaction({ dice, groups }) {
  const some = new Set([dice.pick(groups), dice.pick(groups)]);
  return [[...some], dice.pick(RUNS), dice.pick([0, 0, 1_000])];
}

/** Writes two streams of one group in turns. Those that it does not end stay open for later steps. */
export async function sendStreams({ dice, groups, sender, hasStreams }) {
  if (!hasStreams) return;
  const group = dice.pick(groups);
  const streams = sender.streams.filter((stream) => stream.group === group);
  while (streams.length < 2) streams.push(sender.newStream(group));
  for (let turns = dice.pick([2, 5]); turns > 0; turns--) {
    const bytes = dice.pick([0, 0, 1_000]);
    await sender.append(dice.pick(streams), dice.pick([1, 3]), { bytes });
    await sender.send(dice.pick([[], [], [dice.pick(groups)]]));
  }
  for (const stream of streams) {
    await sender.append(stream, 1, { end: dice.pick([false, true]) });
  }
}

export async function sendJob(world) {
  if (world.can("jobs")) await world.sender.send([world.queue]);
}

// The link and the token route

export function cut(world) {
  world.note("the link is cut");
  world.record({ event: "cut" });
  world.link.cut();
}

export function worsenLink(world) {
  const { dice, link } = world;
  const conditions = dice.pick([
    { isStalled: true },
    { isStalled: true },
    { bytesUntilStall: 3_000 },
    { delayMs: 40 },
    { delayMs: 400 },
    { bytesPerSecond: 2_000 },
    { bytesPerSecond: 20_000 },
  ]);
  const directions = dice.pick([["up"], ["down"], ["up", "down"]]);
  world.note(`the link has ${JSON.stringify(conditions)}: ${directions}`);
  for (const name of directions) Object.assign(link[name], conditions);
}

export function goOffline(world) {
  world.note("the link refuses connections");
  world.link.isRefusing = true;
  cut(world);
}

export function mendLink(world) {
  if (world.dice.pick([true, false])) cut(world);
  world.note("the link is mended");
  world.link.mend();
}

export function failRequest({ dice, balancer }) {
  const action = dice.pick(["open", "poll", "poll", "send", "send"]);
  balancer.failures.set(action, dice.pick(REQUEST_FAILURES));
}

export function failRoute(world) {
  if (!world.has("badRoutes")) return;
  const { dice, route } = world;
  const failure = dice.pick(ROUTE_FAILURES);
  const calls = dice.pick([1, 2, Infinity]);
  world.note(`the route ${failure}, for ${calls} calls`);
  route.fail(failure, calls);
}

// The gateway

export function loseSession(world) {
  return world.endSession();
}

/** Kills a gateway while the client publishes, and starts it again. */
export async function crashGateway(world) {
  const { dice, deployment } = world;
  const gateway = dice.pick(deployment.gateways);
  publish(world);
  await sleep(dice.pick([0, 5, 40]));
  world.note(`the gateway at ${gateway.address} is killed`);
  await deployment.crash(gateway);
}

// The consumer's process

/** Stops the consumer. It may stay down for the next steps. */
export async function stop({ dice, groups, sender, application }) {
  const way = dice.pick(["close", "suspend", "kill", "kill"]);
  const staysDown = dice.pick([false, false, true]);
  // The consumer is then in the middle of these messages.
  await sender.send([...groups, ...groups]);
  await sleep(dice.pick([0, 5, 40]));
  await application.stop(way);
  if (!staysDown) await application.restart();
}

export function restart({ application }) {
  return application.restart();
}

export function hang(world, where = world.dice.pick(["before", "after"])) {
  world.note(`the consumer hangs ${where} its next commit`);
  world.application.database.hangsAt = where;
}

/** Stops a consumer that has not processed the messages of a lost session. Chance alone seldom does that. */
export async function stopBehind(world) {
  hang(world);
  await world.sender.send([...world.groups, ...world.groups]);
  await loseSession(world);
  await sleep(world.dice.pick([50, 1_200]));
  await stop(world);
}

// Rights

export function revoke(world) {
  return world.revoke();
}

export async function changeRights(world) {
  const { dice, groups } = world;
  world.setAccess(dice.pick(groups), dice.pick([...ACCESS, "none"]));
  if (dice.pick([true, true, false])) await world.revoke();
}

/** Takes a group away and gives it back, while the gateway's answers don't get through. Chance alone seldom does that. */
export async function flickerRights(world) {
  const { dice, groups, link, route, sender } = world;
  const group = dice.pick(groups);
  const access = dice.pick(ACCESS);
  route.beforeAnswer = () => {
    world.note("the link stalls: down");
    link.down.isStalled = true;
  };
  world.setAccess(group, "none");
  await world.revoke();
  await waitBriefly(world, () => !route.beforeAnswer);
  await sender.send([group]);
  await sender.send([group]);
  world.setAccess(group, access);
  await world.revoke();
  cut(world);
}
