/**
 * An identity provider in front of a cluster.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { call, clientStatus, keysFetched, restStatus, urlWith } from "../../sdk/js/support/bearer.js";
import { Issuer, newKey } from "../../sdk/js/support/issuer.js";
import { JsonClient } from "../../sdk/js/support/json_client.js";
import { binary } from "../../sdk/js/support/processes.js";
import { AdminGateway } from "../support/admin.js";
import { run } from "../support/programs.js";

test("without local_auth, gateways accept each other's tokens, and a session outlives the key that opened it", async (t) => {
  const issuer = await Issuer.start();
  const gateways = await AdminGateway.cluster(t, ["a", "b"], `local_auth = false\n${issuer.toml('for = ["rest", "clients"]\nhubs = ["Chat"]')}`);
  for (const { daemon } of gateways) await keysFetched(daemon, issuer);
  const [a, b] = gateways;

  const { token } = JSON.parse((await call(a, issuer.token(), { path: "/:generateToken?userId=bob" })).body);
  // As behind a load balancer, both gateways have one host name.
  const bob = await JsonClient.connect(t, urlWith(b, token), undefined, { headers: { host: new URL(a.endpoint).host } });
  assert.equal((await bob.connected()).userId, "bob");

  const login = await issuer.sign();
  assert.equal(await clientStatus(a, login, "invented"), 403);
  const ann = await JsonClient.connect(t, urlWith(a, login));
  await ann.connected();
  await ann.lose();
  await issuer.setKeys([newKey()]);
  assert.equal(await restStatus(b, issuer.token(), { path: "/users/ann/:send" }), 202);
  assert.equal(await clientStatus(b, login), 401);
  ann.url = new URL(urlWith(b, login));
  await ann.recover();
  await ann.received("message", 1);

  await assert.rejects(run(binary("oncewire"), ["token", "--hub", "chat", "--config", a.config]), /local_auth is off/);
});
