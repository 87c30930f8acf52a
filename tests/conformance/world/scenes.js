/** Longer steps, which lead the client into cases that chance alone seldom reaches. */
import { setTimeout as sleep } from "node:timers/promises";

import { connect } from "../wire/socket.js";
import { REQUEST_FAILURES } from "./balancer.js";
import { goOffline, hang, loseSession, publish, waitBriefly } from "./steps.js";
import { ACCESS, HISTORY_MAX } from "./world.js";

/** The link lets two such messages through, and stalls in the third. */
const MESSAGE_BYTES = 2_000;
const PASSING_BYTES = 5_800;
/** A client may ignore a response that breaks off. With this factor, a whole poll passes, and the messages need two. */
const HTTP_FACTOR = 12;
/** Time for the client to store what it has read. */
const CALM_MS = 200;

function scaled(world, bytes) {
  return world.balancer ? bytes * HTTP_FACTOR : bytes;
}

/** Each begins what will be interrupted. It returns `burst`, which sends the messages for that, and `more`, for afterwards. */
const WHOLES = {
  transaction({ dice, sender }, bytes, group) {
    const runs = dice.pick([[6], [1, 4, 1], [2, 2, 2]]);
    return {
      burst: () => sender.sendTransaction([group], runs, bytes),
      more: () => sender.send([group]),
    };
  },
  /** Another group's message lies between the parts, so that the groups' places differ. */
  async stream({ dice, sender }, bytes, group, otherGroup) {
    const [main, side] = [sender.newStream(group), sender.newStream(group)];
    await sender.append(side, 1);
    await sender.send([group]);
    await sender.append(main, 2);
    await sender.send([otherGroup]);
    await sender.append(main, 1);
    await sleep(CALM_MS);
    return {
      burst: () => sender.append(main, 4, { bytes }),
      async more() {
        await sender.append(main, 2, { end: dice.pick([false, true]) });
        await sender.append(side, 1, { end: true });
      },
    };
  },
};

/** By the name of its event, a fault that strikes inside what `burst()` sends. */
const INTERRUPTIONS = {
  async cut(world, burst) {
    await stallInside(world, burst);
    goOffline(world);
  },
  async sessionEnd(world, burst) {
    await stallInside(world, burst);
    await loseSession(world);
    goOffline(world);
  },
  async stop(world, burst) {
    await killInside(world, burst);
    if (world.dice.pick([true, true, true, false])) await loseSession(world);
  },
};

/** Returns a step in which `fault` strikes while the client has a part of a `"transaction"` or a `"stream"`. */
export function interrupt(fault, whole) {
  return async (world) => {
    if (whole === "stream" && !world.hasStreams) return;
    const [, short, long] = world.groups;
    const groups = world.dice.pick([
      [short, long],
      [long, short],
    ]);
    const bytes = scaled(world, MESSAGE_BYTES);
    const { burst, more } = await WHOLES[whole](world, bytes, ...groups);
    await INTERRUPTIONS[fault](world, burst);
    await more();
    world.note("the link is mended");
    world.link.mend();
    await world.application.restart();
  };
}

async function stallInside(world, burst) {
  const { dice, link, readers, sender } = world;
  const bytes = scaled(world, PASSING_BYTES);
  world.note(`the link will stall after ${bytes} bytes: down`);
  link.down.bytesUntilStall = bytes;
  const first = sender.lastId + 1;
  await burst();
  await waitBriefly(world, () =>
    readers.owed.some(({ highestId }) => highestId >= first),
  );
  await sleep(dice.pick([0, 50, 200]));
}

/** Kills the consumer right after a commit, before its store can follow. */
async function killInside(world, burst) {
  const { dice, application } = world;
  hang(world, "before");
  application.database.passCount = dice.pick([1, 2, 3]);
  const kill = async () => {
    await waitBriefly(world, () => application.database.passCount === 0);
    await application.stop("kill");
  };
  await Promise.all([burst(), kill()]);
}

/** Each failure of the balancer strikes an open, a poll and a send, while messages go both ways. */
export async function failEachRequest(world) {
  const { balancer, groups, sender } = world;
  if (!balancer) return;
  for (const failure of REQUEST_FAILURES) {
    for (const action of ["open", "poll", "send"]) {
      balancer.failures.set(action, failure);
      // A cut could fall between two requests, and then leave the socket open.
      if (action === "open") balancer.failures.set("poll", "resets it");
      publish(world);
      await sender.send(groups);
      await world.until(
        `the client's next ${action}`,
        () => !balancer.failures.has(action),
      );
      await world.settle();
    }
  }
}

/** As a world's first step, this loses a session that has had no message. */
export async function missMessages(world) {
  goOffline(world);
  await loseSession(world);
  await world.sender.send(world.groups);
}

/** The client misses all that the short history keeps and no more, so only the last message that it had is gone. */
export async function missWholeHistory(world) {
  const { groups, link, sender } = world;
  await sender.send([groups[1]]);
  await awaitLastMessage(world, groups[1]);
  goOffline(world);
  await loseSession(world);
  await sender.send(Array(HISTORY_MAX.short).fill(groups[1]));
  link.mend();
  // Another message would push the first of these out of the history.
  await awaitLastMessage(world, groups[1]);
}

/** Waits until each reader of the group has the newest message, or is told of a gap. */
async function awaitLastMessage(world, group) {
  const { readers, sender } = world;
  const waiting = readers.owed.filter((reader) => reader.group === group);
  const gapsOf = new Map(waiting.map((one) => [one, one.gapCount]));
  for (const [reader, gapCount] of gapsOf) {
    await world.until(
      `the newest message for ${reader.name}`,
      () => reader.highestId === sender.lastId || reader.gapCount > gapCount,
    );
  }
}

/** The client misses more than the short history keeps, which is no gap in the group with the long one. */
export async function missTooMuch(world) {
  await missMessages(world);
  await world.sender.send(Array(HISTORY_MAX.short).fill(world.groups[1]));
}

/** Kills the consumer while it has a message in hand that it has not yet committed. */
export async function killInHandler(world) {
  const { application, groups, readers, sender } = world;
  await world.settle();
  if (readers.owed.length === 0) return;
  hang(world, "before");
  await sender.send([...groups, ...groups]);
  await world.until(
    "a message in hand",
    () => application.database.hangingCount > 0,
  );
  await application.stop("kill");
  await application.restart();
}

/** One of the consumer's processes has a token without a group. The next has the group again, in any way. */
export async function deployWithoutRight(
  world,
  group = world.dice.pick(world.groups),
) {
  const { application, dice, groups, sender } = world;
  const ways = ["close", "suspend", "kill"];
  await application.stop(dice.pick(ways));
  world.setAccess(group, "none");
  await world.revoke();
  await application.restart();
  // The client knows of its loss once it has an answer from the gateway.
  application.publish(groups.find((other) => other !== group));
  await waitBriefly(world, () => application.isAnswered);
  await sender.send([group, group]);
  await application.stop(dice.pick(ways));
  world.setAccess(group, dice.pick(ACCESS));
  await world.revoke();
  await application.restart();
}

/** As a world's first step, nothing excuses a gap here if the consumer keeps its place without the right. */
export async function regainHistory(world) {
  const { events, groups, readers, sender } = world;
  const reader = readers.of(groups[2]);
  await sender.send([reader.group]);
  await world.settle();
  await deployWithoutRight(world, reader.group);
  if (!world.has("rightsHistory")) return;
  const missed = sender.lastId;
  await world.settle();
  const hasIt = ({ event, id }) => event === "message" && id === missed;
  if (!events.some(hasIt)) {
    world.fail(`${reader.name} has not got ${missed} when its right came back`);
  }
}

/** Ends the session and removes its tombstone, after a publish whose ack is lost. */
export async function loseTombstone(world) {
  if (!world.has("tombstones")) return;
  await publishWithoutAck(world);
  await world.intercept(async (url) => {
    world.record({ event: "tombstoneLost" });
    await world.endSession(url.searchParams.get("awps_connection_id"));
    world.note("the server forgets the tombstone");
    url.searchParams.set("oncewire_tombstone", "forget");
    await world.until("the tombstone is forgotten", () => forget(url));
  });
}

async function publishWithoutAck(world) {
  const { application, events, groups, link, sender } = world;
  // On a busy machine, the client may give its socket up before it has sent the message.
  await world.until("a publish without an ack", async () => {
    await world.settle();
    const { accepted } = link;
    world.note("the link stalls: down");
    link.down.isStalled = true;
    application.publish(groups[0], { queue: world.has("queue") });
    const isLogged = () =>
      events.some(
        ({ event, id }) => event === "logged" && id === sender.lastId,
      );
    await world.until(
      "the publish, or a new connection",
      () => isLogged() || link.accepted > accepted,
    );
    return isLogged();
  });
}

/** Returns false while the gateway answers 503, because the tombstone is not final yet (R10). */
export async function forget(url) {
  try {
    const resume = await connect(url.href, () => {});
    await resume.closed;
    return true;
  } catch (error) {
    if (error.status === 503) return false;
    throw error;
  }
}
