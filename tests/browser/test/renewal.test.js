/** A page whose tokens are renewed while it runs, on a cluster. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { Deployment } from "../../tools/js/deployment.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";

const CONFIG = `
session_retention_seconds = 600
[hubs."chat"]
end_session_on_token_expiry = true
[[hubs."chat".presence]]
groups = "room"
`;
const roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
const MESSAGES = 5_000;
const ROUNDS = 4;

/** Runs in the page. */
async function join() {
  const { OncewireClient } = await import("/client.js");
  const client = new OncewireClient({ getUrl: () => getUrl() });
  Object.assign(globalThis, { client, values: [], renewals: 0, outages: 0 });
  client.on("frame", ({ frame }) => frame.event === "renewed" && renewals++);
  client.on("status", (status) => status === "reconnecting" && outages++);
  await client.start();
  const room = client.group("room");
  await room.ready;
  void (async () => {
    for await (const { data } of room) values.push(data.json);
  })();
  return client.connectionId;
}

test("renewals in a page", async (t) => {
  const { gateways } = await Deployment.start(t, 3, { toml: CONFIG });
  const hub = new Hub("chat", gateways[0].connectionString);
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true },
  );

  async function open(t, getUrl) {
    const page = await browser.page();
    t.after(() => page.close());
    await page.exposeFunction("getUrl", getUrl);
    const path = repositoryFile("clients/typescript/dist/browser.js");
    await page.route("**/client.js", (route) =>
      route.fulfill({ contentType: "text/javascript", path }),
    );
    // Chromium would not let a made-up page reach loopback.
    await page.goto(`${gateways[0].endpoint}/api/health`);
    return { page, connectionId: await page.evaluate(join) };
  }

  await t.test(
    "with tokens of 4 s, 5,000 messages arrive once and in order, and presence never changes",
    async (t) => {
      const publisher = new OncewireClient({
        getUrl: () => hub.clientUrl({ roles }),
      });
      t.after(() => publisher.close());
      await publisher.start();
      const lists = [];
      await publisher.watch(
        "room",
        ({ members }) =>
          members.length + lists.length > 0 && lists.push(members),
      );

      // Each renewal moves the session to the next gateway, in the middle of a burst of messages.
      let calls = 0;
      let sent = 0;
      const acks = [];
      let isJoined = false;
      const { page, connectionId } = await open(t, async () => {
        if (isJoined && sent < MESSAGES) {
          const burst = Array.from({ length: MESSAGES / ROUNDS }, () =>
            publisher.publish("room", { json: ++sent }),
          );
          acks.push(...burst);
          await burst[100];
        }
        const { endpoint } = gateways[calls++ % gateways.length];
        return hub.clientUrl({ user: "ada", roles, minutes: 4 / 60, endpoint });
      });
      isJoined = true;
      await until("the last burst", () => sent === MESSAGES);
      await Promise.all(acks);
      await publisher.publish("room", { json: "end" });
      await page.waitForFunction(
        () => values.at(-1) === "end" && renewals >= 4,
      );

      const seen = await page.evaluate(() => ({
        values,
        outages,
        connectionId: client.connectionId,
      }));
      const expected = Array.from(
        { length: MESSAGES },
        (_, index) => index + 1,
      );
      assert.deepEqual(seen.values, [...expected, "end"]);
      assert.equal(seen.connectionId, connectionId);
      for (const members of lists) {
        assert.deepEqual(
          members.map((member) => member.connectionId),
          [connectionId],
        );
      }
      // A machine that stalls beyond the token's life may show the member as away.
      if (seen.outages === 0) assert.equal(lists.length, 1);
      t.diagnostic(`${seen.outages} outages`);
    },
  );

  await t.test(
    "a page that wakes renews, if its token is due or its rights differ",
    async (t) => {
      let groups = [];
      const { page } = await open(t, () =>
        hub.clientUrl({ user: "bob", roles, groups }),
      );
      groups = ["news"];
      await page.evaluate(() =>
        document.dispatchEvent(new Event("visibilitychange")),
      );
      await page.waitForFunction(() => renewals === 1);

      // The timers of a machine that sleeps stand still, and its wall clock does not.
      await page.evaluate(() => {
        const { now } = Date;
        Date.now = () => now() + 50 * 60_000;
        document.dispatchEvent(new Event("resume"));
      });
      await page.waitForFunction(() => renewals === 2);
    },
  );
});
