/**
 * Checks a deployment's way to back up and restore.
 */
import assert from "node:assert/strict";

import { fetchRest } from "../../tools/js/service.js";

/** `backUp` is called while `gateway` runs. `restore` must stop it, restore that backup, and start it again. */
export async function assertRestores(gateway, { backUp, restore }) {
  async function call(method, path, json) {
    const response = await fetchRest(gateway, method, `chat/${path}`, { json });
    assert.ok(response.status < 300, JSON.stringify(response.body));
    return response.body;
  }
  await call("PUT", "subscriptions/mailer", { groups: ["orders"] });
  await call("POST", "groups/orders/:send", "before");
  await backUp();
  await call("POST", "groups/orders/:send", "after");
  await restore();
  const waiting = "subscriptions/mailer/messages?state=waiting";
  const { value } = await call("GET", waiting);
  assert.deepEqual(
    value.map(({ data }) => data),
    ["before"],
  );
}
