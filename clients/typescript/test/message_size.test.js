/** The size limit of a request, which the gateway tells the client. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { memoryStore, OncewireClient } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  PROTOCOLS,
  until,
  within,
} from "./support/scene.js";

const toml = `message_bytes_max = 3000000\n${CONFIG}`;
const gateway = await Gateway.start({ after }, { toml });

const FITS = { text: "x".repeat(2_000_000) };
const TOO_LARGE = { text: "x".repeat(3_000_000) };
const REFUSED = {
  code: "BadRequest",
  message: /message_bytes_max allows 3000000/,
};

for (const protocol of PROTOCOLS) {
  test(`the gateway's limit decides, also before the first session, in ${protocol}`, async (t) => {
    const claims = { groups: [protocol] };
    const client = clientOf(t, gateway, { protocol, claims });
    const messages = collect(client);
    await within(
      "the outcomes",
      Promise.all([
        client.start(),
        client.publish(protocol, FITS),
        assert.rejects(client.publish(protocol, TOO_LARGE), REFUSED),
        client.publish(protocol, { text: "end" }),
      ]),
    );
    await assert.rejects(client.publish(protocol, TOO_LARGE), REFUSED);
    await until("the echoes", () => messages.length === 2);
    assert.deepEqual(
      messages.map(({ data }) => data.text.length),
      [2_000_000, 3],
    );
    assert.deepEqual(client.events.disconnected, []);
  });
}

test("a stored session keeps its limit", async (t) => {
  const store = memoryStore();
  await (await connect(t, gateway, { store })).suspend();
  const client = clientOf(t, gateway, { store });
  const [{ resumed }] = await within(
    "the outcomes",
    Promise.all([
      client.start(),
      assert.rejects(client.publish("stored", TOO_LARGE), REFUSED),
    ]),
  );
  await within("the ack", client.publish("stored", FITS));
  assert.deepEqual([resumed, client.events.disconnected], [true, []]);
});

test("the client has no option for the limit", () => {
  assert.throws(
    () => new OncewireClient({ getUrl() {}, messageBytesMax: 3_000_000 }),
    TypeError,
  );
});
