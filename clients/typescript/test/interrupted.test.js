/** A caller who repeats a publish that the client's stop has rejected must be able to tell whether that doubles it. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { ClosedError, memoryStore, OutcomeUnknownError } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import { CONFIG, connect, observe, until } from "./support/scene.js";

const gateway = await Gateway.start({ after }, { toml: CONFIG });

for (const method of ["close", "suspend"]) {
  test(`after ${method}, exactly the publishes that may take effect have an unknown outcome`, async (t) => {
    const received = await observe(t, gateway, method);
    const relay = await Relay.start(t, [gateway]);
    const options = { store: memoryStore(), maxOutstanding: 2 };
    const hub = new Hub("chat", gateway.connectionString);
    const roles = ["webpubsub.sendToGroup"];
    const getUrl = () => hub.clientUrl({ roles, endpoint: relay.endpoint });
    const client = await connect(t, undefined, { ...options, getUrl });
    const publish = (json) =>
      client.publish(method, { json }).catch((error) => error);

    relay.down = (frame) => frame.type !== "ack" && frame;
    const calls = [publish("sent")];
    await until("the message", () => received.messages.length === 1);
    relay.refusal = "reset";
    relay.cut();
    await until("the outage", () => client.status === "reconnecting");
    calls.push(publish("stored"), publish("waiting"));
    await client[method]();
    const errors = await Promise.all(calls);

    relay.mend();
    const { started } = await connect(t, undefined, { ...options, getUrl });
    await Promise.all(started.pending.map(({ result }) => result));
    const published = await received();
    assert.ok(errors.every((error) => error instanceof ClosedError));
    assert.deepEqual(
      errors.map((error) => error instanceof OutcomeUnknownError),
      ["sent", "stored", "waiting"].map((json) => published.includes(json)),
    );
  });
}
