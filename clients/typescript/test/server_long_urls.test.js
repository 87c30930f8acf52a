/** `oncewire-client/server`: the warning about a client URL that proxies refuse. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "oncewire-client/server";

const newHub = () => new Hub("chat", "Endpoint=http://gateway;AccessKey=a");

test("each Hub warns once of a URL above 8 KiB, without showing the token", async (t) => {
  const { mock } = t.mock.method(console, "warn", () => {});
  // A token is shorter if the milliseconds of its time end with a zero.
  t.mock.timers.enable({ apis: ["Date"], now: Date.now() });
  const hub = newHub();
  let role = "x".repeat(5_900);
  let url = "";
  while (url.length <= 8_192) {
    assert.equal(mock.callCount(), 0);
    role += "x";
    url = await hub.clientUrl({ roles: [role] });
  }
  await hub.clientUrl({ roles: [role, role] });
  assert.equal(mock.callCount(), 1);
  const [warning] = mock.calls[0].arguments;
  assert.match(warning, new RegExp(`${url.length} bytes.*fewer roles`));
  assert.doesNotMatch(warning, /access_token|eyJ/);

  await newHub().clientUrl({ roles: [role] });
  assert.equal(mock.callCount(), 2);
});
