/** `oncewire-client/server`: the two ways to sign a token. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "oncewire-client/server";

test("Node.js signs without WebCrypto, and other runtimes get the same token from it", async (t) => {
  const sign = t.mock.method(crypto.subtle, "sign");
  const options = { user: "zoë", issuedAt: new Date() };
  const urlOf = () =>
    new Hub("chat", "Endpoint=http://gateway;AccessKey=clé").clientUrl(options);
  const url = await urlOf();
  assert.equal(sign.mock.callCount(), 0);

  // Like the edge runtime of Next.js. tests/browser has the real one.
  const { process } = globalThis;
  globalThis.process = { env: {}, getBuiltinModule: assert.fail };
  const signing = urlOf();
  globalThis.process = process;
  assert.equal(await signing, url);
  assert.equal(sign.mock.callCount(), 1);
});
