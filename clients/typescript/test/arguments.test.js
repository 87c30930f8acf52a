/** Mistakes in arguments that only a compiler would otherwise catch. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { OncewireClient } from "oncewire-client";
import { OncewireChatTransport, useOncewireChat } from "oncewire-client/ai";
import * as hooks from "oncewire-client/react";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { callRest, fetchRest } from "../../../tests/tools/js/service.js";
import {
  CONFIG,
  connect,
  next,
  PROTOCOLS,
  publishAll,
} from "./support/scene.js";

const DATA = { text: "a" };
const UNKNOWN = {
  name: "TypeError",
  message: /^there is no option typo here, only \w/,
};

test("a payload with another property is refused, wherever it is given", async (t) => {
  const gateway = await Gateway.start(t);
  const client = await connect(t, gateway);
  const stream = await client.openStream("room");
  const data = { text: "a", lat: 1 };
  for (const call of [
    () => client.publish("room", data),
    () => client.tryPublish("room", data),
    () => client.sendEvent("moved", data),
    () => client.invoke("moved", data),
    () => client.transaction(({ publish }) => publish("room", data)),
    () => stream.write(data),
  ]) {
    await assert.rejects(
      call,
      { code: "BadRequest", message: /without other properties/ },
      String(call),
    );
  }
  await assert.rejects(stream.closed, { code: "UserError" });
  await client.publish("room", { text: "a", json: undefined });
});

test("an unknown option is an error, and the call has no effect", async (t) => {
  const gateway = await Gateway.start(t);
  const json = { groups: ["room"], ackWaitSeconds: 600 };
  await fetchRest(gateway, "PUT", "chat/subscriptions/jobs", { json });
  const client = await connect(t, gateway, { acknowledge: "processed" });
  const plain = await connect(t, gateway);
  await client.join("room");
  await client.publish("room", DATA);
  const message = await next(client.messages());
  const job = await next(client.subscribe("jobs")[Symbol.asyncIterator]());
  const stream = await client.openStream("answers");
  const typo = { typo: 1 };
  const calls = [
    () => new OncewireClient({ getUrl() {}, ...typo }),
    () => plain.group("room", typo),
    () => plain.join("room", typo),
    () => plain.publish("room", DATA, typo),
    () => plain.tryPublish("room", DATA, typo),
    () => plain.sendEvent("moved", DATA, typo),
    () => plain.invoke("moved", DATA, typo),
    () => plain.openStream("room", typo),
    () => plain.stream("room", ["a"], typo),
    () => plain.subscribe("jobs", typo),
    () =>
      plain.work("jobs", () => {}, { ...typo, signal: AbortSignal.abort() }),
    () => plain.transaction(() => {}, typo),
    () => plain.transaction(({ publish }) => publish("room", DATA, typo)),
    () => plain.close(typo),
    () => message.processed(typo),
    () => stream.abort(typo),
    () => stream.write(DATA, typo),
    ...["abandon", "release", "deadLetter"].flatMap((method) => [
      () => job[method](typo),
      () => client.transaction((transaction) => transaction[method](job, typo)),
    ]),
    () => hooks.OncewireProvider({ user: null, getUrl() {}, ...typo }),
    () => hooks.useMessages("room", typo),
    () => hooks.useGroup("room", typo),
    () => hooks.useStream("room", "a", typo),
    () => hooks.usePresence("room", typo),
    () => useOncewireChat({ id: "room", ...typo }),
    () => new OncewireChatTransport({ client, ...typo }),
  ];
  for (const call of calls)
    await assert.rejects(async () => call(), UNKNOWN, String(call));

  for (const call of [
    () => plain.group("room", 20),
    () => plain.join("room", null),
    () =>
      plain.transaction(({ publish }) => publish("room", DATA, { state: 1 })),
    () => job.deadLetter({ delaySeconds: 1 }),
    () =>
      hooks.OncewireProvider({
        user: null,
        getUrl() {},
        acknowledge: "processed",
      }),
  ]) {
    await assert.rejects(
      async () => call(),
      { name: "TypeError", message: /option/ },
      String(call),
    );
  }
  await job.complete();
  const { completed, waiting } = await callRest(
    gateway,
    "GET",
    "chat/subscriptions/jobs",
  );
  assert.deepEqual([completed, waiting, plain.status], [1, 0, "connected"]);
});

for (const protocol of PROTOCOLS) {
  test(`rewind takes a number in ${protocol}`, async (t) => {
    const gateway = await Gateway.start(t, { toml: CONFIG });
    const client = await connect(t, gateway, { protocol });
    await publishAll(client, "lobby.a", [1, 2, 3]);
    const rewound = async (joining) => (await joining).rewound;
    const live = client.group("lobby.a", { rewind: 0 });
    assert.equal(await rewound(live.ready), 0);
    const handle = client.group("lobby.a", { rewind: 2 });
    assert.equal((await next(handle[Symbol.asyncIterator]())).data.json, 2);
    live.close();
    handle.close();
    assert.equal(await rewound(client.join("lobby.a", { rewind: 1 })), 1);
    for (const rewind of [-1, 1.5, NaN, Infinity]) {
      assert.throws(() => client.group("lobby.a", { rewind }), {
        code: "BadRequest",
      });
    }
  });
}
