/**
 * A session without `oncewire_client` gets only frames that Azure's clients can parse, whatever happens in its hub. The .NET
 * client throws on an unknown `type` or `event`, and on a message without `data`.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { describe, test } from "node:test";

import { Hub } from "../../../../../clients/typescript/dist/server.js";
import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { Downstream, Upstream } from "../../../../tools/js/protobuf_client.js";
import { fetchRest, serviceOf } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const SUBPROTOCOLS = [
  "json.webpubsub.azure.v1",
  "json.reliable.webpubsub.azure.v1",
  "protobuf.webpubsub.azure.v1",
  "protobuf.reliable.webpubsub.azure.v1",
];

/** What each of Azure's clients knows. */
const KNOWN = ["ack", "message", "connected", "disconnected"];

/** Azure's other frames, by the request that they answer. A client that can't send the request may not know them. */
const ANSWERS = {
  ping: ["pong"],
  invoke: ["invokeResponse"],
  streamData: ["streamAck", "streamNack", "streamClosed"],
};

const EMPTY_TEXT = { dataType: "text", data: "" };
const EMPTY_BYTES = { dataType: "binary", data: "" };
const JSON_NULL = { dataType: "json", data: null };
const TEXT = { dataType: "text", data: "hello" };
const METADATA = { metadata: { topic: "tea" } };

/** The event handler's responses, by the event's name. None has a body. */
const RESPONSES = {
  nothing: [204, {}],
  text: [200, { "content-type": "text/plain" }],
  bytes: [200, { "content-type": "application/octet-stream" }],
  metadata: [200, { "x-webpubsub-metadata-topic": "tea" }],
  refused: [400, {}],
};

/** A session in either encoding. Requests are given in their JSON form. */
class Session extends JsonClient {
  #lastAckId = 0;
  #known = new Set(KNOWN);

  get isReliable() {
    return this.offer[0].includes(".reliable.");
  }

  get #isJson() {
    return this.offer[0].startsWith("json.");
  }

  send(...requests) {
    for (const request of requests) {
      for (const name of ANSWERS[request.type] ?? []) this.#known.add(name);
      if (this.#isJson) super.send(request);
      else this.socket.send(toProtobuf(request));
    }
  }

  decode(bytes) {
    return this.#isJson ? super.decode(bytes) : fromProtobuf(bytes);
  }

  /** Sends a request, and returns its ack. */
  ask(request) {
    const ackId = ++this.#lastAckId;
    this.send({ ...request, ackId });
    return this.ack(ackId);
  }

  async join(group, options) {
    const ack = await this.ask({ type: "joinGroup", group, ...options });
    assert.ok(ack.success, JSON.stringify(ack));
  }

  /** Waits for a message that `matches`. */
  got(what, matches) {
    return until(what, () => this.of("message").find(matches));
  }

  assertKnownFrames() {
    for (const frame of this.frames) {
      const name = frame.type === "system" ? frame.event : frame.type;
      const shown = JSON.stringify(frame);
      assert.ok(this.#known.has(name), `unknown: ${shown}`);
      if (name === "message")
        assert.ok(
          frame.dataType && (frame.data ?? null) !== null,
          `no data: ${shown}`,
        );
    }
  }
}

function toProtobuf({ type, dataType, data, ...fields }) {
  if (dataType) fields.data = { [dataType]: Buffer.from(String(data)) };
  const name = type === "invoke" ? "invokeEvent" : type;
  return Upstream.encode(Upstream.fromObject({ [name]: fields })).finish();
}

/** Returns a protobuf frame in the shape of a JSON one. */
function fromProtobuf(bytes) {
  const options = { longs: Number, bytes: String, oneofs: true };
  const frame = Downstream.toObject(Downstream.decode(bytes), options);
  const type = frame.message;
  const fields = frame[type];
  if (type === "system")
    return { ...fields[fields.message], type, event: fields.message };
  if (type !== "data") return { ...fields, type };
  const dataType = fields.data?.data;
  const data = fields.data?.[dataType];
  return { ...fields, type: "message", dataType, data };
}

async function startHandler(t) {
  const server = http.createServer((request, response) => {
    request.resume();
    const allowed = [200, { "WebHook-Allowed-Origin": "*" }];
    const event = request.headers["ce-eventname"];
    response.writeHead(...(RESPONSES[event] ?? allowed)).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** A hub whose group `room` has history and presence, and the sessions that a test opens in it. */
class Stage {
  sessions = [];

  static async start(t, subprotocol) {
    const toml = `
      [[hubs.chat.history]]
      groups = "room"
      [[hubs.chat.presence]]
      groups = "room"
      [[hubs.chat.event_handlers]]
      url_template = "${await startHandler(t)}"
      user_event_pattern = "*"`;
    const gateway = await Gateway.start(t, { toml, disk: true });
    const service = serviceOf(gateway);
    return Object.assign(new Stage(), { t, subprotocol, gateway, service });
  }

  /** Opens a session of Ann's that is in `room` and watches its presence. */
  async member() {
    const claims = { userId: "ann", groups: ["room"] };
    const url = await clientUrl(this.gateway.endpoint, claims);
    const session = await Session.connect(this.t, url, [this.subprotocol]);
    this.sessions.push(session);
    await session.connected();
    await session.join("room!presence");
    await session.got("the members", ({ group }) => group === "room!presence");
    return session;
  }

  async rest(method, path, json) {
    const { status, body } = await fetchRest(
      this.gateway,
      method,
      `chat/${path}`,
      { json },
    );
    assert.ok(status < 300, `${path}: ${status} ${JSON.stringify(body)}`);
    return body;
  }

  /** Waits until a session has all that was sent to it so far. */
  async flush(session) {
    const { connectionId } = await session.connected();
    const marks = () =>
      session.of("message").filter(({ metadata }) => metadata?.mark).length;
    const before = marks();
    const path = `chat/connections/${connectionId}/:send`;
    const headers = { "x-webpubsub-metadata-mark": "1" };
    await fetchRest(this.gateway, "POST", path, { json: 1, headers });
    await until("the mark", () => marks() > before);
  }

  /** Has a member get the group's history, in addition to what the others got live. */
  async rewind() {
    const reader = await this.member();
    await reader.join("room", { rewind: "100" });
    await reader.got("the history", ({ group }) => group === "room");
    for (const session of this.sessions) {
      if (!session.closedWith) await this.flush(session);
    }
  }
}

/** Waits for a session's end, and then tries to resume it, as Azure's clients do after some close codes. */
async function assertEnded(session) {
  await session.closed();
  if (!session.isReliable) return;
  await session.recover();
  assert.equal(await session.closed(), 1008);
}

const SCENARIOS = {
  async "empty payloads, live and from history"(stage) {
    const member = await stage.member();
    const publish = { type: "sendToGroup", group: "room" };
    for (const payload of [EMPTY_TEXT, EMPTY_BYTES, METADATA])
      await member.ask({ ...publish, ...payload });
    const refused = await stage.member();
    refused.send({ ...publish, ...JSON_NULL });
    await refused.closed();
    await stage.service.sendToAll("", { contentType: "text/plain" });
    await stage.service.sendToUser("ann", Buffer.alloc(0));
    const headers = { "x-webpubsub-metadata-topic": "tea" };
    const path = "chat/groups/room/:send";
    await fetchRest(stage.gateway, "POST", path, { headers });
    const messages = [EMPTY_TEXT, EMPTY_BYTES].map((payload) => ({
      group: "room",
      ...payload,
    }));
    await stage.rest("POST", ":transaction", { messages });
    await stage.rewind();
  },

  async "presence, and a resume after a crash"(stage) {
    const watcher = await stage.member();
    const other = await stage.member();
    await other.join("room", METADATA);
    await other.lose();
    if (other.isReliable) await other.recover();
    await (await stage.member()).close();
    await stage.flush(watcher);
    if (!watcher.isReliable) return;
    await stage.gateway.kill();
    await stage.gateway.launch();
    await watcher.recover();
    await stage.flush(watcher);
  },

  async "streams that are complete, aborted, cancelled, idle or abandoned"(
    stage,
  ) {
    const reader = await stage.member();
    const writer = await stage.member();
    const start = async (streamId, options) => {
      const stream = { streamId, ...options };
      await writer.ask({ type: "sendToGroup", group: "room", stream });
      const part = { type: "streamData", streamId };
      writer.send({ ...part, streamSequenceId: 1, ...TEXT }, part);
      writer.send({ ...part, streamSequenceId: 2, ...EMPTY_TEXT });
      await reader.got(streamId, (m) => m.stream?.streamId === streamId);
    };
    const ended = (streamId) =>
      reader.got(
        `the end of ${streamId}`,
        ({ stream }) => stream?.streamId === streamId && stream.endOfStream,
      );
    const streams = "groups/room/streams";
    const error = { message: "no" };

    await start("complete");
    writer.send({ type: "streamEnd", streamId: "complete" });
    await start("aborted");
    writer.send({ type: "streamEnd", streamId: "aborted", error });
    await start("cancelled");
    await stage.rest("POST", `${streams}/cancelled/:cancel`);
    await start("idle", { idleTimeoutMs: 1000 });
    await ended("idle");
    const empty = { from: 1, end: true };
    await stage.rest("POST", `${streams}/empty/:append`, empty);
    await stage.rewind();
    await start("abandoned");
    await writer.close();
    for (const id of ["complete", "aborted", "cancelled", "empty", "abandoned"])
      await ended(id);
  },

  async "a queue on the group, whose job streams and is given up"(stage) {
    const member = await stage.member();
    const subscription = "jobs";
    await stage.rest("PUT", "subscriptions/jobs", { groups: ["room"] });
    await member.ask({ type: "sendToGroup", group: "room", ...EMPTY_TEXT });
    const { value } = await stage.rest("POST", "subscriptions/jobs/:pull");
    const delivery = value[0].delivery.id;
    const append = { from: 1, parts: [TEXT], subscription, delivery };
    await stage.rest("POST", "groups/room/streams/answer/:append", append);
    const settlement = { delivery, outcome: "deadLetter" };
    await stage.rest("POST", "subscriptions/jobs/:settle", settlement);
    await member.got("its end", ({ stream }) => stream?.endOfStream);
    await stage.rest("POST", "subscriptions/jobs/:deleteSubscription");
    await stage.rewind();
  },

  async "events and invocations whose responses have no body"(stage) {
    const sender = await stage.member();
    const invoker = await stage.member();
    for (const event of Object.keys(RESPONSES)) {
      await sender.ask({ type: "event", event, ...TEXT });
      const invocationId = event;
      const target = "event";
      invoker.send({ type: "invoke", target, event, invocationId, ...TEXT });
    }
    await invoker.received("invokeResponse", Object.keys(RESPONSES).length);
    await stage.flush(sender);
  },

  async "a revocation"(stage) {
    const member = await stage.member();
    await stage.rest("POST", "users/ann/:revokeTokens");
    await assertEnded(member);
  },

  async "the hub is emptied during a stream"(stage) {
    const member = await stage.member();
    const append = { from: 1, parts: [TEXT] };
    await stage.rest("POST", "groups/room/streams/open/:append", append);
    const { connectionString } = stage.gateway;
    await new Hub("chat", connectionString).empty();
    await assertEnded(member);
  },

  async "sessions that the server closes, or that send nonsense"(stage) {
    const closed = await stage.member();
    const malformed = await stage.member();
    await closed.ask({ type: "sendToGroup", group: "room", ...TEXT });
    const { connectionId } = await closed.connected();
    await stage.service.closeConnection(connectionId);
    await assertEnded(closed);
    malformed.socket.send("nonsense");
    await assertEnded(malformed);
  },
};

for (const subprotocol of SUBPROTOCOLS) {
  describe(`only known frames on ${subprotocol}`, { concurrency: 3 }, () => {
    for (const [title, play] of Object.entries(SCENARIOS)) {
      test(title, async (t) => {
        const stage = await Stage.start(t, subprotocol);
        await play(stage);
        for (const session of stage.sessions) session.assertKnownFrames();
      });
    }
  });
}
