/**
 * Lifecycle events: the application gets one start and one end per session, whatever happens to its sockets and the
 * gateway. Numbers in test titles refer to the event checklist.
 */
import assert from "node:assert/strict";
import { after, beforeEach, test } from "node:test";

import {
  Application,
  Gate,
  accept,
  reply,
} from "../../../../tools/js/application.js";
import { Client, NO_RETRIES, clientUrl } from "../../../../tools/js/client.js";
import { IS_FULL_SIZE } from "../../../../tools/js/deployment.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import {
  JSON_SUBPROTOCOL,
  JsonClient,
  RELIABLE_SUBPROTOCOL,
} from "../../../../tools/js/json_client.js";
import {
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { RawClient } from "../../../../tools/js/raw_client.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { hangTimeoutMs, until, within } from "../../../../tools/js/waiting.js";

const application = await Application.start("chat", "brief", "storm!");
const toml = `
  ${application.toml("chat")}
  ${application.toml("brief")}
  ${application.toml("storm")}
  [hubs."brief"]
  session_retention_seconds = 1
`;
const gateway = await Gateway.start({ after }, { toml, disk: true });
after(() => application.stop());

beforeEach(() => {
  application.setDown(false);
  application.forget();
});

async function connectJson(t, offer = [RELIABLE_SUBPROTOCOL], hub = "chat") {
  const client = await JsonClient.connect(
    t,
    await clientUrl(gateway.endpoint, { hub }),
    offer,
  );
  const { connectionId } = await client.connected();
  client.connectionId = connectionId;
  await application.seen(hub, 1, "connected");
  return client;
}

/** The kinds of all events of a connection, in the order of their arrival. */
function heardOf(connectionId) {
  return application.events
    .filter(({ context }) => context.connectionId === connectionId)
    .map(({ kind }) => kind);
}

function send(client, ackId, data = "x") {
  client.send({ type: "event", event: "e", dataType: "text", data, ackId });
  return client.ack(ackId);
}

test("a recovered connection causes no event and keeps its state (10, 11)", async (t) => {
  application.answer("chat", "connect", accept(undefined, { state: { n: 1 } }));
  const client = await connectJson(t);
  for (let round = 1; round <= 3; round++) {
    await client.lose();
    await client.recover();
    assert.ok((await send(client, round)).success);
  }
  assert.ok(
    application
      .of("chat", "user")
      .every(({ context }) => context.states.n === 1),
  );
  await client.close();
  await application.seen("chat", 1, "disconnected");
  assert.deepEqual(heardOf(client.connectionId), [
    "connect",
    "connected",
    "user",
    "user",
    "user",
    "disconnected",
  ]);
});

test("an event in flight survives the loss of the socket, and its reply arrives after the recovery", async (t) => {
  const gate = new Gate();
  application.answer("chat", "user", () =>
    gate.pass().then(() => reply("done", "text")),
  );
  const client = await connectJson(t);
  client.send({
    type: "event",
    event: "e",
    dataType: "text",
    data: "x",
    ackId: 1,
  });
  await application.seen("chat", 1, "user");
  await client.lose();
  await client.recover();
  await client.ping();
  gate.open();
  assert.ok((await client.ack(1)).success);
  assert.deepEqual(
    client.of("message").map(({ data }) => data),
    ["done"],
  );
  assert.equal(application.of("chat", "user").length, 1);
  assert.deepEqual(application.cancelled, []);
});

test("an event of a disconnected raw client completes, without delaying the end of its session", async (t) => {
  const gate = new Gate();
  t.after(() => gate.open());
  application.answer("chat", "user", () => gate.pass());
  const raw = await RawClient.connect(t, gateway);
  raw.send("x");
  await application.seen("chat", 1, "user");
  raw.socket.terminate();
  await application.seen("chat", 1, "disconnected");
  assert.deepEqual(application.cancelled, []);
});

test("an expired session causes one disconnected event (10)", async (t) => {
  const client = await connectJson(t, undefined, "brief");
  await client.lose();
  const [disconnected] = await application.seen("brief", 1, "disconnected");
  assert.equal(disconnected.context.connectionId, client.connectionId);
  await client.recover();
  assert.equal(await client.closed(), 1008);
  assert.deepEqual(heardOf(client.connectionId), [
    "connect",
    "connected",
    "disconnected",
  ]);
});

test("the session of an unreliable or raw client ends with its socket (10)", async (t) => {
  const plain = await connectJson(t, [JSON_SUBPROTOCOL]);
  await plain.lose();
  await application.seen("chat", 1, "disconnected");
  const raw = await RawClient.connect(t, gateway);
  await application.seen("chat", 2, "connected");
  raw.socket.terminate();
  await application.seen("chat", 2, "disconnected");
  assert.equal(application.of("chat").length, 6);
});

test("the disconnected event has the reason in the client's close frame", async (t) => {
  const client = await connectJson(t);
  client.socket.close(1000, "bye");
  const [disconnected] = await application.seen("chat", 1, "disconnected");
  assert.equal(disconnected.reason, "bye");
});

test("close code 1000 ends the session, and other codes leave it resumable (10)", async (t) => {
  const client = await connectJson(t);
  await client.close(4000);
  await client.recover();
  await client.ping();
  await client.close(1000);
  await application.seen("chat", 1, "disconnected");
  assert.deepEqual(heardOf(client.connectionId), [
    "connect",
    "connected",
    "disconnected",
  ]);
});

test("a close by the application ends the session with its reason, with or without a socket (10)", async (t) => {
  const service = serviceOf(gateway);
  for (const isDetached of [false, true]) {
    const client = await connectJson(t);
    if (isDetached) await client.lose();
    await service.closeConnection(client.connectionId, {
      reason: "time to go",
    });
    const ended = () =>
      application
        .of("chat", "disconnected")
        .filter(({ context }) => context.connectionId === client.connectionId);
    await until("the end", () => ended().length > 0);
    assert.match(ended()[0].reason, /time to go/);
    await client.closed();
    await client.recover();
    assert.equal(await client.closed(), 1008);
    assert.deepEqual(heardOf(client.connectionId), [
      "connect",
      "connected",
      "disconnected",
    ]);
  }
});

test("a shutdown causes disconnected events only if the sessions do not survive it", async (t) => {
  const client = await connectJson(t);
  const plain = await connectJson(t, [JSON_SUBPROTOCOL]);
  await application.seen("chat", 2, "connected");
  await gateway.stop();
  await client.closed();
  await gateway.launch();
  await client.recover();
  assert.ok((await send(client, 1)).success);
  await until("the end of the other", () =>
    heardOf(plain.connectionId).includes("disconnected"),
  );
  await client.close();
  await until("the end", () =>
    heardOf(client.connectionId).includes("disconnected"),
  );
  assert.deepEqual(heardOf(client.connectionId), [
    "connect",
    "connected",
    "user",
    "disconnected",
  ]);
  const ids = application
    .of("chat", "disconnected")
    .filter(({ context }) => context.connectionId === plain.connectionId)
    .map(({ wire }) => wire["ce-id"]);
  assert.equal(new Set(ids).size, 1);
});

test("after a gateway is killed during a call, the event is delivered again with the same id", async (t) => {
  const gate = new Gate();
  application.answer("chat", "connect", accept(undefined, { state: { n: 1 } }));
  application.answer("chat", "user", async () => {
    if (application.of("chat", "user").length === 1) await gate.pass();
    return reply("done", "text");
  });
  const client = await Client.connect(t, gateway, NO_RETRIES);
  const done = client.persist(() => client.event("e", "x", { ackId: 7 }));
  await application.seen("chat", 1, "user");
  await gateway.kill();
  await gateway.launch();
  assert.equal((await done).isDuplicated, false);
  gate.open();
  const calls = application.of("chat", "user");
  assert.equal(calls.length, 2);
  assert.equal(calls[0].wire["ce-id"], calls[1].wire["ce-id"]);
  assert.deepEqual(
    calls.map(({ context }) => context.states),
    [{ n: 1 }, { n: 1 }],
  );
  assert.deepEqual(await client.replies(1), ["done"]);
  assert.equal(client.connections.length, 1);
});

test("after a gateway is killed following the handler's response, there is one reply and all calls have one id", async (t) => {
  const ROUNDS = 4;
  const client = await Client.connect(t, gateway, NO_RETRIES);
  // A kill loses a `connected` event that is still on its way.
  await application.seen("chat", 1, "connected");
  const handled = new Set();
  application.answer("chat", "user", ({ data, context }) => {
    const isFirst = !handled.has(data);
    handled.add(data);
    // The answer goes out before anything else happens here.
    if (isFirst)
      setImmediate(() =>
        killed.push(gateway.kill().then(() => gateway.launch())),
      );
    return reply(data, "text", {
      state: { last: data, before: context.states.last ?? null },
    });
  });
  const killed = [];
  for (let round = 1; round <= ROUNDS; round++) {
    await client.persist(() => client.event("e", `${round}`, { ackId: round }));
    await Promise.all(killed);
  }
  application.answer("chat", "user", reply("end", "text"));
  await client.persist(() => client.event("e", "end", { ackId: 100 }));
  assert.deepEqual(await client.replies(ROUNDS + 1), [
    "1",
    "2",
    "3",
    "4",
    "end",
  ]);
  for (let round = 1; round <= ROUNDS; round++) {
    const ids = application
      .of("chat", "user")
      .filter(({ data }) => data === `${round}`)
      .map(({ wire }) => wire["ce-id"]);
    assert.ok(ids.length >= 1);
    assert.equal(new Set(ids).size, 1);
  }
  // The next event carries the state that the handler set with the accepted reply.
  assert.equal(
    application.of("chat", "user").at(-1).context.states.last,
    `${ROUNDS}`,
  );
  assert.equal(client.connections.length, 1);
  assert.deepEqual(
    heardOf(client.connectionId).filter((kind) => kind !== "user"),
    ["connect", "connected"],
  );
});

test("an undelivered disconnected event is delivered after a crash, with the same id", async (t) => {
  const client = await connectJson(t);
  application.setDown(true);
  await client.close();
  await until("an attempt", () => application.turnedAway.length > 0);
  await gateway.kill();
  await gateway.launch();
  application.setDown(false);
  const [disconnected] = await application.seen("chat", 1, "disconnected");
  assert.equal(disconnected.context.connectionId, client.connectionId);
  const attempts = application.turnedAway.filter(
    (wire) => wire["ce-connectionid"] === client.connectionId,
  );
  assert.deepEqual(
    [...new Set(attempts.map((wire) => wire["ce-id"]))],
    [disconnected.wire["ce-id"]],
  );
  // The application notes an event before it responds. Later calls of the handler let that response arrive.
  const other = await Client.connect(t, gateway);
  await other.event("e", "x");
  // The event is not delivered again after a graceful restart.
  await gateway.stop();
  await gateway.launch();
  const next = await Client.connect(t, gateway);
  await next.event("e", "x");
  assert.deepEqual(heardOf(client.connectionId), [
    "connect",
    "connected",
    "disconnected",
  ]);
});

test("a storm of sessions resumes without a call to the application", async (t) => {
  const SESSIONS = IS_FULL_SIZE ? 5_000 : 1_000;
  const url = await clientUrl(gateway.endpoint, { hub: "storm" });
  const lines = [];
  const storm = startCommand(
    process.execPath,
    [repositoryFile("tests/tools/js/storm_process.js"), url, `${SESSIONS}`],
    {
      onLine: (stream, line) =>
        lines.push(stream === "stdout" ? JSON.parse(line) : { error: line }),
    },
  );
  t.after(() => storm.child.kill());
  const timeoutMs = hangTimeoutMs(300_000);
  const turn = (count) =>
    within(
      `answer ${count} of the storm`,
      until("it", () => lines.length >= count && lines[count - 1], timeoutMs),
      timeoutMs,
    );
  const command = (text) => {
    storm.child.stdin.write(`${text}\n`);
    return turn(lines.length + 1);
  };
  assert.deepEqual(await turn(1), { open: SESSIONS });
  await until(
    "all beginnings",
    async () => (await application.counts("storm")).connected === SESSIONS,
  );
  const before = await application.counts("storm");
  assert.deepEqual(before, { connect: SESSIONS, connected: SESSIONS });
  assert.deepEqual(await command("lose"), { done: "lose", alive: 0 });
  assert.deepEqual(await command("recover"), {
    done: "recover",
    alive: SESSIONS,
  });
  assert.deepEqual(await application.counts("storm"), before);
  await command("close");
  await until(
    "all ends",
    async () => (await application.counts("storm")).disconnected === SESSIONS,
  );
  assert.deepEqual(await application.counts("storm"), {
    ...before,
    disconnected: SESSIONS,
  });
});
