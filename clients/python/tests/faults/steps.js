/** What can happen to a `PythonWorld`: the steps of the TypeScript client's random test, and a few more. */
import { JsonClient } from "../../../../tests/sdk/js/support/json_client.js";
import {
  CHANGES,
  FAULTS,
  LOSSES,
  RESTARTS,
  SENDS,
} from "../../../typescript/test/random/steps.js";

function changeMethod(world) {
  world.method = world.dice.pick(["enqueue", "enqueue", "publish"]);
}

/** Kills the application while each reader has a message in hand that it has not yet used. */
export async function killInHandler(world) {
  await world.settle();
  await world.hang("before");
  await world.send([...world.groups, ...world.groups]);
  await world.until("a message in hand", () => world.hanging.size > 0);
  await world.stop("kill");
  world.restart();
}

/** Ends the session and removes its tombstone, after a publish whose ack is lost. */
export async function loseTombstone(world) {
  await publishWithoutAck(world);
  await world.intercept(async (path) => {
    const url = new URL(`ws://${world.gateway.address}${path}`);
    const connectionId = url.searchParams.get("awps_connection_id");
    world.note("the server ends the session, and forgets its tombstone");
    world.record({ event: "sessionEnd" });
    world.hasLostTombstone = true;
    await world.hub.request("DELETE", `connections/${connectionId}`);
    url.searchParams.set("oncewire_tombstone", "forget");
    await world.until("the tombstone is forgotten", () => forget(world, url));
  });
}

/** Returns false while the gateway answers 503, because the tombstone is not final yet (R10). */
async function forget(world, url) {
  try {
    const resume = await JsonClient.connect(world.t, url.href);
    await resume.closed();
    return true;
  } catch (error) {
    if (error.message.endsWith("response: 503")) return false;
    throw error;
  }
}

async function publishWithoutAck(world) {
  const { link, witness, groups } = world;
  const log = witness.logs.get(groups[0]);
  world.method = "enqueue";
  // On a busy machine, the client may give its socket up before it has sent the message.
  await world.until("a publish without an ack", async () => {
    await world.settle();
    const { length } = log;
    const { accepted } = link;
    world.note("the link stalls: down");
    link.down.isStalled = true;
    world.publish(groups[0], 0);
    await world.until(
      "the publish, or a new connection",
      () => log.length > length || link.accepted > accepted,
    );
    return log.length > length;
  });
}

const USES = [...SENDS, changeMethod];
const CRASHES = [...RESTARTS, ...LOSSES, killInHandler];

/** The steps of each kind of world. In the last, nothing excuses a gap. */
export const KINDS = {
  "restarts on bad links": [...USES, ...FAULTS, ...CRASHES, loseTombstone],
  "changing rights": [...USES, ...FAULTS, ...CRASHES, ...CHANGES],
  "lost sessions": [...USES, ...FAULTS, ...LOSSES, loseTombstone],
  restarts: [...USES, ...CRASHES],
  "bad links": [...USES, ...FAULTS],
};
