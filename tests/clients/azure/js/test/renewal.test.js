/** Renewals and suspended sessions, with the official server SDK, middleware and client. */
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  Application,
  Gate,
  accept,
  reply,
} from "../../../../tools/js/application.js";
import { Client, clientUrl } from "../../../../tools/js/client.js";
import { DEPLOYMENTS, Deployment } from "../../../../tools/js/deployment.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { Link } from "../../../../tools/js/link.js";
import {
  callRest,
  fetchRest,
  serviceOf,
} from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const TEXT = { contentType: "text/plain" };

/** Returns a URL for ann whose token counts from this instant, and differs from all earlier ones. */
async function annsUrl(gateway, query = "") {
  const path = `chat/:generateToken?userId=ann${query}`;
  const { token } = await callRest(gateway, "POST", path);
  const base = gateway.endpoint.replace("http", "ws");
  return `${base}/client/hubs/chat?access_token=${token}`;
}

function revoke(gateway) {
  return callRest(gateway, "POST", "chat/users/ann/:revokeTokens");
}

/** Returns the path of a revocation of ann's tokens so far, which spares all later ones. */
async function revocationOfNow() {
  const time = Date.now() + 1;
  await until("the next millisecond", () => Date.now() > time);
  const issuedBefore = new Date(time).toISOString();
  return `chat/users/ann/:revokeTokens?issuedBefore=${issuedBefore}`;
}

/** Checks that a renewal with the token of `clientUrl` ends the session, and brings no message. */
async function expectEnd(client, clientUrl) {
  const url = new URL(clientUrl);
  url.searchParams.set("oncewire_token", url.searchParams.get("access_token"));
  await client.recover(url);
  const renewed = () => client.frames.find(({ event }) => event === "renewed");
  const end = await until("the answer", () => renewed() ?? client.closedWith);
  assert.equal(end, 1008);
  assert.deepEqual(client.of("message"), []);
}

function sendEvent(client, ackId) {
  client.send({ type: "event", event: "e", dataType: "text", data: "", ackId });
}

for (const [where, count] of Object.entries(DEPLOYMENTS)) {
  test(`a revoked user gains nothing by filters, and repeats no stored publish, ${where}`, async (t) => {
    const { gateways } = await Deployment.start(t, count);
    const [first, last] = [gateways[0], gateways.at(-1)];
    const service = serviceOf(last);

    const staff = "&role=webpubsub.joinLeaveGroup.staff";
    const suspendStaff = async (t) => {
      const ann = await JsonClient.connect(t, await annsUrl(first, staff));
      ann.send({ type: "joinGroup", group: "staff", ackId: 1 });
      await ann.ack(1);
      await revoke(last);
      assert.equal(await ann.closed(), 4001);
      return ann;
    };

    await t.test("two chained negated filters end the session", async (t) => {
      const ann = await suspendStaff(t);
      await service.addConnectionsToGroups(["muted"], "not('staff' in groups)");
      await service.addConnectionsToGroups(["pay"], "not('muted' in groups)");
      await service.group("pay").sendToAll("salaries", TEXT);
      await expectEnd(ann, await annsUrl(last));
    });

    await t.test("so does a gain by a group that is left since", async (t) => {
      const ann = await suspendStaff(t);
      await service.addConnectionsToGroups(["secret"], "'staff' in groups");
      await service.group("staff").removeUser("ann");
      await expectEnd(ann, await annsUrl(last));
    });

    await t.test("a token with the same rights keeps the gain", async (t) => {
      const ann = await suspendStaff(t);
      await service.addConnectionsToGroups(["secret"], "'staff' in groups");
      await service.group("secret").sendToAll("plan", TEXT);
      const { groups } = await ann.renew(await annsUrl(last, staff));
      assert.deepEqual(groups, ["secret", "staff"]);
      const [message] = await ann.received("message", 1);
      assert.equal(message.data, "plan");
    });

    await t.test("a worker that ignores the close gets no job", async (t) => {
      const json = { groups: ["jobs"] };
      const path = "chat/subscriptions/q";
      assert.ok((await fetchRest(last, "PUT", path, { json })).status < 300);
      const url = await annsUrl(first, "&role=oncewire.subscribe.q");
      const ann = await JsonClient.connect(t, url);
      ann.send({ type: "subscribe", subscription: "q", credit: 9, ackId: 1 });
      assert.ok((await ann.ack(1)).success);
      ann.socket.pause();
      await revoke(last);
      await service.group("jobs").sendToAll("job", TEXT);
      const { delivery } = await until("the job", async () => {
        const pull = `${path}/:pull?waitSeconds=1`;
        return (await callRest(last, "POST", pull)).value[0];
      });
      assert.equal(delivery.attempt, 1);
    });

    await t.test("the ack overtakes the waiting messages", async (t) => {
      const link = await Link.start(t, first.address);
      const query = "&group=bulk&role=webpubsub.sendToGroup";
      const url = () => annsUrl(link, query);
      const ann = await Client.connect(t, link, {
        url,
        reconnectRetryOptions: { retryDelayInMs: 10 },
        messageRetryOptions: { maxRetries: 1000, retryDelayInMs: 100 },
      });
      const bob = await Client.connect(t, last, {
        url: await clientUrl(last.endpoint, { groups: ["g"] }),
      });
      // This is more than the socket's buffers take, so the ack has to queue.
      link.down.isStalled = true;
      for (let sent = 0; sent < 24; sent++)
        await service.group("bulk").sendToAll("x".repeat(500_000), TEXT);
      const publish = ann.send("g", "once");
      await bob.received("g", 1);
      // The close waits only 1 s, so the link must be fast before that begins.
      link.mend();
      await revoke(first);
      await publish;
      await ann.connected(2);
      await ann.send("g", "last");
      await until("the last text", () => bob.texts("g").includes("last"));
      assert.deepEqual(bob.texts("g"), ["once", "last"]);
    });
  });

  test(`a revocation clears the connection state, ${where}`, async (t) => {
    const app = await Application.start("chat");
    const toml = app.toml("chat");
    const { gateways } = await Deployment.start(t, count, { toml });
    t.after(() => app.stop());
    const [first, last] = [gateways[0], gateways.at(-1)];
    const lastStates = (kind) => app.of("chat", kind).at(-1).context.states;
    let ackId = 0;

    async function connectAdmin(t) {
      const state = { admin: true };
      app.answer("chat", "connect", accept(undefined, { state }));
      app.answer("chat", "user", reply());
      return JsonClient.connect(t, await annsUrl(first));
    }

    async function statesOfNextEvent(ann) {
      sendEvent(ann, ++ackId);
      await ann.ack(ackId);
      return lastStates("user");
    }

    for (const state of [{}, { guest: true }, { admin: true }]) {
      await t.test(`connect sets ${JSON.stringify(state)}`, async (t) => {
        const ann = await connectAdmin(t);
        await revoke(last);
        app.answer("chat", "connect", accept(undefined, { state }));
        await ann.renew(await annsUrl(last));
        assert.deepEqual(lastStates("connect"), {});
        assert.deepEqual(await statesOfNextEvent(ann), state);
      });
    }

    await t.test("a late response to an event sets none", async (t) => {
      const ann = await connectAdmin(t);
      const gate = new Gate();
      app.answer("chat", "user", async () => {
        await gate.pass();
        return { state: { clicks: 1 } };
      });
      sendEvent(ann, ++ackId);
      await until("the user event", () => gate.waiting);
      await revoke(last);
      app.answer("chat", "connect", accept());
      await ann.renew(await annsUrl(first));
      app.answer("chat", "user", reply());
      gate.open();
      assert.deepEqual(await statesOfNextEvent(ann), {});
    });

    await t.test("a connect that has seen it is sent again", async (t) => {
      const ann = await connectAdmin(t);
      const gate = new Gate();
      app.answer("chat", "connect", async ({ context }) => {
        await gate.pass();
        return accept({ groups: context.states.admin ? ["admins"] : [] });
      });
      // This token is newer than the revocation that overtakes its renewal.
      const revocation = await revocationOfNow();
      const renewal = ann.renew(await annsUrl(last));
      await until("the connect event", () => gate.waiting);
      await callRest(first, "POST", revocation);
      gate.open();
      assert.deepEqual((await renewal).groups, []);
      assert.deepEqual(await statesOfNextEvent(ann), {});
    });
  });

  test(`no renewal outruns a revocation, ${where}`, async (t) => {
    const app = await Application.start("chat");
    const toml = app.toml("chat");
    const { gateways } = await Deployment.start(t, count, { toml });
    t.after(() => app.stop());
    const [first, last] = [gateways[0], gateways.at(-1)];
    const lastStates = (kind) => app.of("chat", kind).at(-1).context.states;
    let isAdmin;
    let gate;

    // As in the guide, the handler sets the state only if the session has none.
    app.answer("chat", "connect", async ({ context }) => {
      await gate?.pass();
      if ("admin" in context.states) return accept({ groups: ["news"] });
      return accept({ groups: ["news"] }, { state: { admin: isAdmin } });
    });
    app.answer("chat", "user", reply());

    /** Connects an admin, demotes her, and renews with a token that the revocation will spare. */
    async function demoteAndRenew(t) {
      isAdmin = true;
      const ann = await JsonClient.connect(t, await annsUrl(first));
      isAdmin = false;
      const revocation = await revocationOfNow();
      const url = await annsUrl(first);
      await ann.lose();
      await ann.renew(url);
      assert.deepEqual(lastStates("connect"), { admin: true });
      return { ann, url, revocation };
    }

    async function expectDemoted(ann) {
      sendEvent(ann, 1);
      await ann.ack(1);
      assert.deepEqual(lastStates("user"), { admin: false });
      assert.deepEqual(lastStates("connect"), {});
    }

    await t.test("the renewal comes before the record", async (t) => {
      const { ann, url, revocation } = await demoteAndRenew(t);
      await callRest(last, "POST", revocation);
      await serviceOf(last).group("news").sendToAll("waiting", TEXT);
      await until("an effect", () => ann.closedWith ?? ann.of("message")[0]);
      assert.equal(ann.closedWith, 4001);
      await ann.renew(url);
      await expectDemoted(ann);
      const texts = ann.of("message").map(({ data }) => data);
      assert.deepEqual(texts, ["waiting"]);
    });

    await t.test("a second renewal is in flight across it", async (t) => {
      const { ann, revocation } = await demoteAndRenew(t);
      gate = new Gate();
      const renewal = ann.renew(await annsUrl(last));
      await until("the connect event", () => gate.waiting);
      await callRest(first, "POST", revocation);
      gate.open();
      await renewal;
      await expectDemoted(ann);
    });
  });

  test(`a renewal's connect gets the connection state, and replaces it only if it sets one, ${where}`, async (t) => {
    const app = await Application.start("chat");
    const toml = app.toml("chat");
    const deployment = await Deployment.start(t, count, { toml });
    t.after(() => app.stop());
    const [first, last] = [deployment.gateways[0], deployment.gateways.at(-1)];
    const addToCart = ({ context }) => ({
      state: { cart: context.states.cart + 1 },
    });
    const lastStates = (kind) => app.of("chat", kind).at(-1).context.states;
    app.answer("chat", "connect", ({ queries }) =>
      queries.awps_connection_id
        ? accept()
        : accept(undefined, { state: { cart: 0, isAdmin: true } }),
    );
    app.answer("chat", "user", addToCart);
    const ann = await JsonClient.connect(t, await annsUrl(first));
    sendEvent(ann, 1);
    await ann.ack(1);
    if (count === 1) await deployment.crash(first);
    await ann.renew(await annsUrl(last));
    assert.deepEqual(lastStates("connect"), { cart: 1, isAdmin: true });

    // An event changes the state while `connect` is being handled.
    const connectGate = new Gate();
    app.answer("chat", "connect", async () => {
      await connectGate.pass();
      return accept(undefined, { state: { tier: "gold" } });
    });
    const old = ann.socket;
    const renewal = ann.renew(await annsUrl(first));
    await until("the connect event", () => connectGate.waiting);
    old.send(
      '{"type":"event","event":"e","dataType":"text","data":"","ackId":2}',
    );
    await ann.ack(2);
    connectGate.open();
    await renewal;

    // An event's response arrives after a renewal has taken a right away.
    const eventGate = new Gate();
    app.answer("chat", "user", async (event) => {
      await eventGate.pass();
      return addToCart(event);
    });
    sendEvent(ann, 3);
    await until("the user event", () => eventGate.waiting);
    const expected = { cart: 2, isAdmin: true, tier: "gold" };
    assert.deepEqual(lastStates("user"), expected);
    const demotion = accept(undefined, { state: { isAdmin: false } });
    app.answer("chat", "connect", demotion);
    await ann.renew(await annsUrl(first));
    app.answer("chat", "user", reply());
    eventGate.open();
    sendEvent(ann, 4);
    await ann.ack(4);
    assert.deepEqual(lastStates("user"), { ...expected, isAdmin: false });

    // A handler repeats the rights that the session has, while events change the state during each of its calls.
    let ackId = 4;
    const socket = ann.socket;
    app.answer("chat", "user", addToCart);
    app.answer("chat", "connect", async () => {
      const event = { type: "event", event: "e", dataType: "text", data: "" };
      socket.send(JSON.stringify({ ...event, ackId: ++ackId }));
      await ann.ack(ackId);
      return demotion;
    });
    await ann.renew(await annsUrl(last));
    const cart = expected.cart + ackId - 4;
    sendEvent(ann, ++ackId);
    await ann.ack(ackId);
    assert.equal(lastStates("user").cart, cart);
  });
}
