/** `Hub.presence`, for a group that is too large for watchers and for one page. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { IS_FULL_SIZE } from "../../../tests/tools/js/deployment.js";
import { JsonClient } from "../../../tests/tools/js/json_client.js";
import { setUp } from "./support/hub.js";
import { until } from "./support/scene.js";

const MEMBERS = IS_FULL_SIZE ? 10_000 : 250;
const JOINS_AT_ONCE = 50;
const CONFIG = `
session_retention_seconds = 3600
[[hubs."chat".presence]]
groups = "fleet"
members_max = 100
`;

/** Adds a member, and returns what the listing must come to say of it. Only one in 50 keeps its socket. */
async function join(t, hub, number) {
  const userId = `kiosk-${number}`;
  const metadata = { place: `Zürich ${number}` };
  const roles = ["webpubsub.joinLeaveGroup"];
  const url = await hub.clientUrl({ user: userId, roles });
  const client = await JsonClient.connect(t, url);
  client.send({ type: "joinGroup", group: "fleet", metadata, ackId: 1 });
  assert.ok((await client.ack(1)).success);
  const { connectionId } = await client.connected();
  const away = number % 50 !== 0;
  if (away) await client.lose();
  return { connectionId, userId, away, metadata };
}

const countAway = (members) => members.filter(({ away }) => away).length;

test(`presence lists ${MEMBERS} members with their metadata, and says who is away`, async (t) => {
  const { hub } = await setUp(t, { toml: CONFIG });
  assert.deepEqual(await hub.presence("fleet"), []);
  await assert.rejects(hub.presence("other"), { code: "NotFound" });

  const expected = [];
  for (let first = 0; first < MEMBERS; first += JOINS_AT_ONCE) {
    const joins = Array.from({ length: JOINS_AT_ONCE }, (_, index) =>
      join(t, hub, first + index),
    );
    expected.push(...(await Promise.all(joins)));
  }
  expected.sort((a, b) => (a.connectionId < b.connectionId ? -1 : 1));

  const listed = await until("those without a socket to be away", async () => {
    const members = await hub.presence("fleet");
    return countAway(members) === countAway(expected) && members;
  });
  assert.deepEqual(listed, expected);
});
