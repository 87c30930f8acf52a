/** The official SDKs after a revocation. Their clients can't renew a session, so they open a new one. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { decodeJwt } from "jose";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient, refusal } from "../../../../tools/js/json_client.js";
import { callRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { until } from "../../../../tools/js/waiting.js";

const QUICK_RETRIES = { reconnectRetryOptions: { retryDelayInMs: 100 } };

function revoke(gateway, query = "") {
  return callRest(gateway, "POST", `chat/users/ann/:revokeTokens${query}`);
}

function publish(gateway, group, text) {
  const options = { contentType: "text/plain" };
  return serviceOf(gateway).group(group).sendToAll(text, options);
}

for (const [version, Sdk] of Object.entries(VERSIONS)) {
  test(`client ${version} opens a new session with the rights of a new URL`, async (t) => {
    const gateway = await Gateway.start(t);
    let roles = ["webpubsub.joinLeaveGroup"];
    const url = () => clientUrl(gateway.endpoint, { userId: "ann", roles });
    const client = await Client.connect(t, gateway, {
      url,
      Sdk,
      ...QUICK_RETRIES,
    });
    await client.join("kept");
    await client.join("lost");

    roles = ["webpubsub.joinLeaveGroup.kept"];
    await revoke(gateway);
    await publish(gateway, "lost", "right after the revocation");
    assert.notEqual(await client.connected(2), await client.connected(1));
    const failure = await until("the refusal", () => client.rejoinFailures[0]);
    assert.equal(failure.group, "lost");
    await until("the rejoin", () => serviceOf(gateway).groupExists("kept"));
    await publish(gateway, "lost", "in the new session");
    await publish(gateway, "kept", "last");
    assert.deepEqual(await client.received("kept", 1), ["last"]);
    assert.deepEqual(client.texts("lost"), []);
  });

  test(`client ${version} gets nothing with a saved URL`, async (t) => {
    const gateway = await Gateway.start(t);
    const url = await clientUrl(gateway.endpoint, {
      userId: "ann",
      groups: ["g"],
    });
    const reconnectRetryOptions = { retryDelayInMs: 10, maxRetries: 2 };
    const client = await Client.connect(t, gateway, {
      url,
      Sdk,
      reconnectRetryOptions,
    });

    await revoke(gateway);
    await publish(gateway, "g", "secret");
    await until("the client to give up", () => client.stopped);
    assert.equal(client.connections.length, 1);
    assert.deepEqual(client.messages, []);
    assert.equal(await serviceOf(gateway).userExists("ann"), false);
  });
}

test("the server SDK's iat has whole seconds, so a token counts as signed at the start of its second", async (t) => {
  const gateway = await Gateway.start(t);
  const url = await clientUrl(gateway.endpoint, { userId: "ann" });
  const { iat } = decodeJwt(new URL(url).searchParams.get("access_token"));
  assert.ok(Number.isInteger(iat));
  const before = (ms) => `?issuedBefore=${new Date(ms).toISOString()}`;

  await revoke(gateway, before(iat * 1000));
  await (await JsonClient.connect(t, url)).connected();
  await revoke(gateway, before(iat * 1000 + 1));
  assert.equal((await refusal(url)).status, 401);
});
