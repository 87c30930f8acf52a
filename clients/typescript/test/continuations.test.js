/** Rare cases of the random test, in which a reader continues after a lost session or a restart. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import { Relay } from "./support/relay.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  next,
  serviceOf,
  until,
  within,
} from "./support/scene.js";

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

const send = (group, text) => hub.publish(group, { text });
const endSession = (id) => hub.request("DELETE", `connections/${id}`);
const textsOf = (messages) => messages.map(({ data }) => data.text);

/** Sends with a filter that everybody passes, so history does not keep the message. */
function sendFiltered(group, text) {
  const options = { contentType: "text/plain", filter: "userId ne 'nobody'" };
  return serviceOf(gateway).group(group).sendToAll(text, options);
}

test("a send with a filter does not overtake the rewind of a rejoin", async (t) => {
  const group = "kept.overtaken";
  const relay = await Relay.start(t, [gateway]);
  const roles = ["webpubsub.joinLeaveGroup"];
  const { endpoint } = relay;
  const getUrl = () => hub.clientUrl({ roles, groups: [group], endpoint });
  const client = await connect(t, undefined, { getUrl });
  const messages = collect(client);
  await client.join(group);

  // The token puts the new session into the group before its rejoin does.
  relay.up = (frame) => frame.type !== "joinGroup" && frame;
  await endSession(client.connectionId);
  await until("the new session", () => client.events.connected.length === 2);
  await send(group, "first");
  await sendFiltered(group, "second");
  await until("both frames", () => client.frames("message").length === 2);
  relay.mend();
  relay.cut();
  await until("the rejoin", () => client.rejoined.length > 0);
  await send(group, "third");
  await until("the last message", () => textsOf(messages).includes("third"));

  assert.deepEqual(textsOf(messages), ["first", "third"]);
  assert.deepEqual(client.events.gap, [{ group, reason: "session" }]);
});

test("a consumer's stored place does not pass an unprocessed send with a filter", async (t) => {
  const groups = ["kept.quiet", "kept.busy"];
  const options = {
    getUrl: () => hub.clientUrl({ groups }),
    store: memoryStore(),
    acknowledge: "processed",
  };
  const first = await connect(t, undefined, options);
  const messages = first.messages();
  await sendFiltered(groups[0], "filtered");
  await send(groups[1], "later");
  await next(messages);
  await next(messages);
  await first.close();

  const second = await connect(t, undefined, options);
  collect(second);
  await until("the gap", () =>
    second.events.gap.some(({ group }) => group === groups[0]),
  );
});

test("a token that is refused after a restart causes no gap", async (t) => {
  const roles = ["webpubsub.joinLeaveGroup"];
  const store = memoryStore();
  const getUrl = () => hub.clientUrl({ roles });
  const first = await connect(t, undefined, { getUrl, store });
  await first.join("kept.refused");
  await first.suspend();

  const urls = [(await getUrl()).slice(0, -20)];
  const second = clientOf(t, undefined, {
    getUrl: () => urls.pop() ?? getUrl(),
    store,
    acknowledge: "processed",
  });
  let isRenewed = false;
  second.on("renewed", () => (isRenewed = true));
  collect(second);
  await second.start();
  await until("the renewal", () => isRenewed);
  assert.deepEqual(second.events.gap, []);
});

for (const way of ["join", "token"]) {
  test(`a reader by ${way} continues before its first message, and again without a new one`, async (t) => {
    const group = `kept.idle-${way}`;
    const relay = await Relay.start(t, [gateway]);
    const { endpoint } = relay;
    const claims =
      way === "join"
        ? { roles: ["webpubsub.joinLeaveGroup"] }
        : { groups: [group] };
    await send(group, "too early");
    const getUrl = () => hub.clientUrl({ ...claims, endpoint });
    const client = await connect(t, undefined, { getUrl });
    const messages = collect(client);
    if (way === "join") await client.join(group);

    const { rejoined } = client;
    for (const [index, texts] of [["missed"], [], ["last"]].entries()) {
      relay.refusal = "reset";
      await endSession(client.connectionId);
      for (const text of texts) await send(group, text);
      relay.mend();
      await until("the rejoin", () => rejoined.length > index);
    }
    await until("the last message", () => textsOf(messages).includes("last"));
    assert.deepEqual(textsOf(messages), ["missed", "last"]);
    assert.deepEqual(client.events.gap, []);
  });
}

test("a publish outlasts a lost session on a link that is slower than responseTimeoutMs", async (t) => {
  const link = await Link.start(t, gateway.address);
  const roles = ["webpubsub.sendToGroup"];
  const getUrl = () => hub.clientUrl({ roles, endpoint: link.endpoint });
  const client = await connect(t, undefined, {
    getUrl,
    responseTimeoutMs: 500,
  });
  link.set({ delayMs: 300 });
  link.isRefusing = true;
  link.cut();
  await endSession(client.connectionId);
  const published = client.publish("slow", { text: "first" });
  link.isRefusing = false;
  await within("the ack", published);
});
