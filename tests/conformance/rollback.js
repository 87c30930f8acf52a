/** An operator puts a disk snapshot back, and runs no repair. The client must get every new message, or a gap. */
import assert from "node:assert/strict";
import { statSync } from "node:fs";
import { cp, rm } from "node:fs/promises";
import { test } from "node:test";

import { Deployment } from "../tools/js/deployment.js";
import { GAP } from "./kit/client.js";
import { Stage } from "./kit/stage.js";
import { numbered } from "./scenarios/shared.js";
import { CONFIG } from "./world/world.js";

const LOST_COUNT = 10;
/** More than were lost, so that the client's sequence id and place look valid again. */
const NEW_COUNT = 15;

export function declareRollbacks([form, command]) {
  for (const age of ["older", "newer"]) {
    test(`${form} has a gap after a rollback, in a session that is ${age} than the snapshot`, async (t) => {
      const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
      const stage = new Stage(gateways, age, { command, protocol: "json" });
      try {
        await stage.prepare(t);
        await rollBack(stage, gateways[0], age === "older");
      } catch (error) {
        const lines = [error.message, ...stage.trace];
        throw new Error(lines.join("\n"), { cause: error });
      }
    });
  }
}

async function rollBack(stage, gateway, isSessionOlder) {
  const { client, kept } = stage;
  const data = gateway.dataFolder;
  const snapshot = `${data}.snapshot`;
  async function sendAll(prefix, count) {
    for (const number of numbered(count)) {
      await stage.sendAsServer(kept, `${prefix} ${number}`);
    }
  }
  const untilRead = (text) =>
    stage.until(`"${text}"`, () => client.read(kept).includes(text));

  if (isSessionOlder) await stage.start({ joins: [kept] });
  await gateway.kill();
  const filter = (file) => !statSync(file).isSocket();
  await cp(data, snapshot, { recursive: true, filter });
  await gateway.launch();
  if (!isSessionOlder) await stage.start({ joins: [kept] });
  await sendAll("lost", LOST_COUNT);
  await untilRead(`lost ${LOST_COUNT}`);

  stage.goOffline();
  await gateway.kill();
  await rm(data, { recursive: true });
  await cp(snapshot, data, { recursive: true });
  await gateway.launch();
  await sendAll("new", NEW_COUNT);
  stage.tap.mend();
  await stage.untilGap(kept);
  await stage.sendAsServer(kept, "last");
  await untilRead("last");
  assert.equal(client.read(kept)[LOST_COUNT], GAP);
  stage.expectReason(kept, "doubt");
}
