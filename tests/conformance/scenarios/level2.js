/** Level 2: publishing once across lost sessions. */
import assert from "node:assert/strict";

import { GAP } from "../kit/client.js";
import { ROLES } from "../kit/stage.js";
import { forget } from "../world/scenes.js";
import { expectJoinsFirst, expectManyResentInOrder } from "./shared.js";

const CLIENT_ID_LENGTH_MIN = 16;

const TOMBSTONES = [
  {
    rule: "2.1",
    title: "each session has the same oncewire_client",
    async run(stage) {
      await stage.start();
      const id = stage.socket.query.get("oncewire_client") ?? "";
      assert.ok(id.length >= CLIENT_ID_LENGTH_MIN, `the id is "${id}"`);
      await stage.loseSession();
      await stage.untilNewSession();
      const next = stage.tap.sockets.findLast(({ isResume }) => !isResume);
      assert.ok(next.query.get("oncewire_client") === id, "the id has changed");
    },
  },
  {
    rule: "2.1",
    title: "another client has another oncewire_client",
    needs: (features) => !features.includes("store"),
    async run(stage) {
      await stage.start();
      const first = stage.socket;
      await stage.client.kill();
      await stage.client.restart();
      await stage.until("a socket", () => stage.socket !== first);
      const idOf = ({ query }) => query.get("oncewire_client");
      assert.ok(idOf(stage.socket) !== idOf(first), "the id is not random");
    },
  },
  {
    rule: "2.2",
    title: "a publish above messageBytesMax fails, and is not sent",
    async run(stage) {
      const { client, plain } = stage;
      await stage.start();
      const [{ messageBytesMax }] = stage.sessions;
      assert.ok(messageBytesMax, "the session is not extended (rule 2.1)");
      // It has too many bytes, but not too many characters.
      const large = "é".repeat(messageBytesMax / 2);
      await stage.expectOutcomes(client.publish(plain, large), "BadRequest");
      assert.ok(stage.copiesOf(large).length === 0, "it was sent");
      await stage.expectOutcomes(client.publish(plain, "a"), "acknowledged");
      stage.expectOneSession();
    },
  },
  {
    rule: "2.3",
    title: "after a bare 1008, the client asks until it gets the tombstone",
    async run(stage) {
      await stage.start();
      const requests = await stage.publishWithoutAcks(stage.plain, "a");
      const refusals = [503, "reset"];
      stage.tap.mend();
      stage.tap.onHandshake = () => refusals.shift();
      await stage.endSessionWith(1008);
      await stage.expectOutcomes(requests, "acknowledged");
      await stage.expectStored(stage.plain, ["a"]);
    },
  },
  {
    rule: "2.4",
    title: "what any range of the tombstone lists has succeeded",
    async run(stage) {
      const { client, plain, otherPlain } = stage;
      stage.token.roles = [`${ROLES.send}.${plain}`];
      await stage.start();
      const requests = await stage.publishWithoutAcks(plain, "a");
      // This one is refused, so the others are in two ranges.
      client.publish(otherPlain, "refused");
      requests.push(...client.publish(plain, "b", "c"));
      await stage.allowTime(() => stage.copiesOf("c").length > 0);
      await stage.untilAnswered("sendToGroup");
      await stage.loseSession();
      await stage.untilNewSession();
      await stage.expectOutcomes(requests, "acknowledged");
      await stage.expectStored(plain, ["a", "b", "c"]);
    },
  },
  {
    rule: "2.5",
    title: "the rest is sent in the new session, after its joins",
    async run(stage) {
      const { client, plain, otherPlain } = stage;
      await stage.start({ joins: [otherPlain] });
      stage.lose("sendToGroup");
      const requests = await stage.publishUnanswered(plain, "a", "b");
      await stage.loseSession();
      requests.push(...client.publish(plain, "c"));
      await stage.untilNewSession();
      await stage.expectOutcomes(requests, "acknowledged");
      await stage.expectStored(plain, ["a", "b", "c"]);
      expectJoinsFirst(stage, [otherPlain]);
    },
  },
  {
    rule: "2.5",
    title: "many publishes are sent again in order",
    async run(stage) {
      await stage.start();
      await expectManyResentInOrder(stage, async () => {
        await stage.loseSession();
        await stage.untilNewSession();
      });
    },
  },
  {
    rule: "2.6",
    title: "a publish that a later one has passed is unknown",
    async run(stage) {
      const { client, plain, otherPlain } = stage;
      stage.token.roles = [`${ROLES.send}.${plain}`];
      await stage.start();
      const refused = await stage.publishWithoutAcks(otherPlain, "a");
      const later = client.publish(plain, "b");
      const isSent = () => stage.copiesOf("b").length > 0;
      await stage.allowTime(isSent);
      await stage.untilAnswered("sendToGroup");
      await stage.loseSession();
      // With one request in flight, nothing can pass it.
      const isPassed = (await stage.stored(plain)).length > 0;
      stage.token.roles = [ROLES.send];
      await stage.untilNewSession();
      await stage.expectOutcomes(later, "acknowledged");
      if (!isPassed) return;
      await stage.expectOutcomes(refused, "unknown");
      await stage.expectStored(otherPlain, []);
    },
  },
  {
    rule: "2.7",
    title: "without a tombstone, a publish is unknown",
    async run(stage) {
      await stage.start();
      const requests = await stage.publishWithoutAcks(stage.plain, "a");
      await stage.loseSession();
      await forgetTombstone(stage);
      await stage.untilNewSession();
      await stage.expectOutcomes(requests, "unknown");
      await expectOnlyLater(stage, ["a"]);
    },
  },
  {
    rule: "2.7",
    title: "below knownFrom, a publish is unknown",
    async run(stage) {
      await stage.start();
      const requests = await stage.publishWithoutAcks(stage.plain, "a");
      const knownFrom = stage.copiesOf("a")[0].ackId + 1;
      await stage.loseSession();
      await stage.untilNewSession({
        loses(frame, socket) {
          if (frame.event !== "ended") return false;
          socket.inject({ ...frame, knownFrom, executed: [] });
          return true;
        },
      });
      await stage.expectOutcomes(requests, "unknown");
      await expectOnlyLater(stage, ["a"]);
    },
  },
  {
    rule: "2.7",
    title: "another user's session does not get the publish",
    async run(stage) {
      const { client, tap } = stage;
      await stage.start();
      stage.lose("sendToGroup");
      await stage.publishUnanswered(stage.plain, "a");
      await stage.loseSession();
      // The client may also stop, or refuse the other user's URL.
      client.adapter.mayEnd = true;
      stage.token.user += "-other";
      const tokenCount = stage.tokens.length;
      tap.mend();
      await stage.until("a call of the route", () => {
        return stage.tokens.length > tokenCount;
      });
      await stage.untilQuiet(() => stage.sessions.length);
      await stage.expectStored(stage.plain, []);
    },
  },
  ...[1003, 1007, 1009].map((code) => ({
    rule: "2.8",
    title: `after ${code}, what was not executed fails`,
    async run(stage) {
      await stage.start();
      stage.lose("sendToGroup");
      const requests = await stage.publishUnanswered(stage.plain, "a");
      await Promise.all([stage.endSessionWith(code), stage.untilNewSession()]);
      await stage.expectOutcomes(requests, "BadRequest");
      await expectOnlyLater(stage, []);
    },
  })),
  {
    rule: "2.10",
    title: "a join that was not executed fails too",
    async run(stage) {
      const { client, otherPlain, tap } = stage;
      await stage.start();
      stage.lose("joinGroup");
      const join = client.request("join", { group: otherPlain });
      await stage.until("a joinGroup", () => tap.frames("joinGroup")[0]);
      await Promise.all([stage.endSessionWith(1007), stage.untilNewSession()]);
      const allowed = ["BadRequest"];
      if (client.has("unknownJoins")) allowed.push("unknown");
      await stage.expectOutcomes([join], ...allowed);
      await expectOnlyLater(stage, []);
    },
  },
  ...["joinGroup", "ack"].map((lost) => ({
    rule: "2.9",
    title: `a join survives its session, if the ${lost} was lost`,
    async run(stage) {
      const { plain } = stage;
      await stage.start();
      stage.lose(lost);
      const join = stage.client.request("join", { group: plain });
      await stage.until(`the ${lost}`, () => stage.tap.frames(lost)[0]);
      await stage.loseSession();
      await stage.untilNewSession();
      const [outcome] = await stage.client.outcomes([join]);
      if (outcome === "unknown" && stage.client.has("unknownJoins")) return;
      await stage.expectOutcomes([join], "acknowledged");
      const allowed = lost === "ack" ? [[GAP]] : [[GAP], []];
      await stage.expectRead(plain, ...allowed);
    },
  })),
  {
    rule: "2.9",
    title: "what a session has got before its join's ack is lost with a gap",
    async run(stage) {
      const { client, kept } = stage;
      await stage.start();
      stage.lose("ack", "message");
      const join = client.request("join", { group: kept });
      await stage.untilAnswered("joinGroup");
      await stage.send(kept, "hello");
      await stage.untilForwarded("hello");
      await stage.loseSession();
      await stage.untilNewSession();
      const [outcome] = await client.outcomes([join]);
      if (outcome === "unknown" && client.has("unknownJoins")) return;
      await stage.expectOutcomes([join], "acknowledged");
      await stage.expectRead(kept, [GAP], [GAP, "hello"]);
    },
  },
];

async function forgetTombstone(stage) {
  const { connectionId, reconnectionToken } = stage.sessions.at(-1);
  const url = new URL("/client/hubs/chat", stage.hub.endpoint);
  url.search = new URLSearchParams({
    awps_connection_id: connectionId,
    awps_reconnection_token: reconnectionToken,
    oncewire_tombstone: "forget",
  });
  stage.note("the gateway forgets the tombstone");
  await stage.until("the gateway to forget the tombstone", () => forget(url));
}

/** After the texts that are `stored` already, the hub must get only a later publish. */
async function expectOnlyLater(stage, stored) {
  const requests = stage.client.publish(stage.plain, "later");
  await stage.expectOutcomes(requests, "acknowledged");
  await stage.expectStored(stage.plain, [...stored, "later"]);
}

const hasStore = (features) => features.includes("store");

const STORES = [
  {
    rule: "2.11",
    title: "a publish that was sent survives a kill",
    needs: hasStore,
    async run(stage) {
      const { client, plain } = stage;
      await stage.start({ isConsumer: true });
      await stage.publishWithoutAcks(plain, "a");
      await client.kill();
      stage.tap.mend();
      await client.restart();
      await expectOnlyLater(stage, ["a"]);
      stage.expectOneSession();
    },
  },
  {
    rule: "2.11",
    title: "a message that is not processed survives a kill",
    needs: hasStore,
    async run(stage) {
      const { client, plain, tap } = stage;
      stage.token.groups = [plain];
      await stage.start({ isConsumer: true });
      client.isProcessing = false;
      await stage.deliver(plain, "a");
      await stage.untilQuiet(() => tap.frames("sequenceAck").length);
      await client.kill();
      client.isProcessing = true;
      await client.restart();
      await stage.expectRead(plain, ["a", "a"]);
    },
  },
  {
    rule: "2.11",
    title: "the session survives a stop",
    needs: hasStore,
    async run(stage) {
      await stage.start({ isConsumer: true });
      await stage.client.stop({ endSession: false });
      await stage.client.restart();
      await expectOnlyLater(stage, []);
      stage.expectOneSession();
    },
  },
  {
    rule: "2.12",
    title: "the tombstone is forgotten before its publishes are sent again",
    needs: hasStore,
    async run(stage) {
      const { tap } = stage;
      await stage.start({ isConsumer: true });
      stage.lose("sendToGroup");
      const requests = await stage.publishUnanswered(stage.plain, "a");
      await stage.loseSession();
      const hasForgotten = ({ query, closeCodes }) =>
        query.get("oncewire_tombstone") === "forget" &&
        closeCodes.down === 1008;
      await stage.untilNewSession({
        loses({ type }) {
          if (type !== "sendToGroup" || tap.sockets.some(hasForgotten)) return;
          stage.fail("the publish is sent again, but the tombstone is there");
        },
      });
      await stage.expectOutcomes(requests, "acknowledged");
    },
  },
];

export const LEVEL_2 = [...TOMBSTONES, ...STORES];
