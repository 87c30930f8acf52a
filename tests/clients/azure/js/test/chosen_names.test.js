/**
 * What docs/operations/security.md says of names that users choose.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { serviceOf } from "../../../../tools/js/service.js";

const toml = '[[hubs."chat".presence]]\ngroups = "inbox.*"';

test('the SDK sends a message for the user ".." to the whole hub', async (t) => {
  const gateway = await Gateway.start(t);
  const url = await clientUrl(gateway.endpoint, { userId: "ann" });
  const ann = await JsonClient.connect(t, url);
  await serviceOf(gateway).sendToUser("..", { text: "private" });
  await ann.received("message", 1);
  assert.deepEqual(ann.of("message")[0].data, { text: "private" });
});

test("a role that is built from a chosen name can reach another user's groups", async (t) => {
  const gateway = await Gateway.start(t, { toml });
  async function mayJoin(role, group) {
    const url = await clientUrl(gateway.endpoint, { roles: [role] });
    const client = await JsonClient.connect(t, url);
    client.send({ type: "joinGroup", group, ackId: 1 });
    await client.ack(1);
    return client.of("ack")[0].success;
  }
  const exact = (user) => `webpubsub.joinLeaveGroup.inbox.${user}`;
  assert.equal(await mayJoin(exact("bob"), "inbox.ann!presence"), false);
  assert.equal(
    await mayJoin(exact("ann!presence"), "inbox.ann!presence"),
    true,
  );

  const pattern = (user) => `webpubsub.joinLeaveGroups.inbox.${user}.*`;
  assert.equal(await mayJoin(pattern("bob"), "inbox.ann.mail"), false);
  assert.equal(await mayJoin(pattern("*"), "inbox.ann.mail"), true);
  assert.equal(await mayJoin(pattern("???"), "inbox.ann.mail"), true);
});
