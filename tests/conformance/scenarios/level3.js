/** Level 3: reading across lost sessions. */
import assert from "node:assert/strict";

import { GAP, LOSS } from "../kit/client.js";
import { ROLES } from "../kit/stage.js";
import { HISTORY_MAX } from "../world/world.js";
import { expectJoinsFirst, numbered, refusalOf } from "./shared.js";

/** The client reads "a" in a group of its token, loses its session, and misses "b". It stays offline. */
async function missOne(stage) {
  stage.token.groups = [stage.kept];
  await stage.start();
  await stage.deliver(stage.kept, "a");
  await stage.loseSession();
  await stage.send(stage.kept, "b");
}

function holdNewSession(socket) {
  if (!socket.isResume) socket.hold();
}

/** Opens the next session, and sends "c" to it before the gateway gets its continuation. `loses` is for the tap. */
async function sendEarly(stage, loses) {
  await stage.untilNewSession({ onHandshake: holdNewSession, loses });
  await stage.send(stage.kept, "c");
  await stage.untilForwarded("c");
  stage.tap.onHandshake = undefined;
  for (const socket of stage.tap.sockets) socket.release();
  await stage.untilAnswered("joinGroup");
}

const PLACES = [
  ...[1, 2].map((count) => ({
    rule: "3.1",
    title: `the place is inside a transaction, after part ${count - 1}`,
    async run(stage) {
      const { client, kept } = stage;
      const texts = ["a", "b", "c"];
      await stage.start({ joins: [kept] });
      stage.tap.loses = ({ data }) => texts.indexOf(data) >= count;
      await stage.sendTransaction(kept, ...texts);
      await stage.until(`${count} of the transaction's messages`, () => {
        return client.read(kept).length >= count;
      });
      await stage.loseSession();
      await stage.untilNewSession();
      await stage.expectRead(kept, texts);
    },
  })),
  {
    rule: "3.2",
    title: "the first place is the position of the join's ack",
    async run(stage) {
      const { kept } = stage;
      await stage.start();
      await stage.send(kept, "before the join");
      await stage.ask("join", kept);
      await stage.loseSession();
      await stage.send(kept, "a");
      await stage.untilNewSession();
      await stage.expectRead(kept, ["a"]);
    },
  },
  {
    rule: "3.2",
    title: "the first place in a token's group is the position of connected",
    async run(stage) {
      const { kept } = stage;
      stage.token.groups = [kept];
      await stage.send(kept, "before the session");
      await stage.start();
      await stage.loseSession();
      await stage.send(kept, "a");
      await stage.untilNewSession();
      await stage.expectRead(kept, ["a"]);
    },
  },
  {
    rule: "3.3",
    title: "a leave forgets the place",
    needs: (features) => features.includes("leave"),
    async run(stage) {
      const { kept } = stage;
      await stage.start({ joins: [kept] });
      await stage.deliver(kept, "a");
      await stage.ask("leave", kept);
      await stage.send(kept, "after the leave");
      await stage.ask("join", kept);
      await stage.loseSession();
      await stage.send(kept, "b");
      await stage.untilNewSession();
      await stage.expectRead(kept, ["a", "b"]);
    },
  },
  {
    rule: "3.3",
    title: "a rollback forgets the place",
    async run(stage) {
      const { kept } = stage;
      await stage.start({ joins: [kept] });
      await stage.deliver(kept, "a");
      await stage.loseSession();
      const [{ position }] = stage.sessions;
      await stage.untilNewSession({
        loses(frame, socket) {
          if (frame.event !== "connected") return false;
          socket.inject({ ...frame, position });
          return true;
        },
      });
      await stage.expectRead(kept, ["a", GAP]);
    },
  },
];

const CONTINUATIONS = [
  {
    rule: "3.4",
    title: "joined and named groups are continued, before any publish",
    async run(stage) {
      const { client, kept, otherKept } = stage;
      stage.token.roles = [ROLES.send, `${ROLES.join}.${kept}`];
      stage.token.groups = [otherKept];
      await stage.start({ joins: [kept] });
      await stage.deliver(kept, "a");
      await stage.deliver(otherKept, "x");
      await stage.loseSession();
      await stage.send(kept, "b", "c");
      await stage.send(otherKept, "y");
      const requests = client.publish(stage.plain, "question");
      await stage.untilNewSession();
      await stage.expectRead(kept, ["a", "b", "c"]);
      await stage.expectRead(otherKept, ["x", "y"]);
      await stage.expectOutcomes(requests, "acknowledged");
      expectJoinsFirst(stage, [kept, otherKept]);
    },
  },
  {
    rule: "3.5",
    title: "a live message before the continuation's ack is dropped",
    async run(stage) {
      await missOne(stage);
      await sendEarly(stage);
      await stage.expectRead(stage.kept, ["a", "b", "c"]);
    },
  },
  {
    rule: "3.5",
    title: "a live message up to rewoundAfter is dropped",
    async run(stage) {
      let live;
      await missOne(stage);
      // The ack overtakes the live message.
      await sendEarly(stage, (frame, socket) => {
        if (frame.data === "c" && !live) {
          live = frame;
          return true;
        }
        if (frame.rewoundAfter === undefined) return false;
        socket.inject(frame);
        socket.inject(live);
        return true;
      });
      await stage.expectRead(stage.kept, ["a", "b", "c"]);
    },
  },
  {
    rule: "3.6",
    title: "a continuation whose ack is lost is made anew",
    async run(stage) {
      await missOne(stage);
      await stage.untilNewSession({
        loses: ({ type }) => type === "ack" || type === "message",
      });
      await stage.untilAnswered("joinGroup");
      await stage.reconnect();
      await stage.expectRead(stage.kept, ["a", "b"]);
    },
  },
  {
    rule: "3.6",
    title: "a continuation with a temporary error is tried again",
    async run(stage) {
      await missOne(stage);
      await stage.untilNewSession({ loses: refuseJoin("InternalServerError") });
      await stage.expectRead(stage.kept, ["a", "b"]);
    },
  },
  {
    rule: "3.7",
    title: "an incomplete continuation is a gap, before the next message",
    async run(stage) {
      const { short } = stage;
      const missed = numbered(HISTORY_MAX.short + 1);
      await stage.start({ joins: [short] });
      await stage.deliver(short, "a");
      await stage.loseSession();
      await stage.send(short, ...missed);
      await stage.untilNewSession();
      // A marker would push a message out of the history.
      await stage.untilAnswered("joinGroup");
      await stage.expectRead(short, ["a", GAP, ...missed.slice(1)]);
    },
  },
  {
    rule: "3.7",
    title: "without history, the gap comes before the next message",
    async run(stage) {
      stage.token.groups = [stage.plain];
      await stage.start();
      await stage.deliver(stage.plain, "a");
      await expectGapFirst(stage, "b", "c", "d");
      // Now the client may know that the group has no history, and take another path.
      await expectGapFirst(stage, "e", "f", "g");
    },
  },
  {
    rule: "3.7",
    title: "after an empty continuation, its gap is not reported again",
    async run(stage) {
      const { client, kept } = stage;
      await stage.start({ joins: [kept] });
      await stage.deliver(kept, "a");
      await stage.loseSession();
      stage.note("the server sends with a filter, which history does not keep");
      await stage.hub.request("POST", `groups/${kept}/:send`, {
        query: { filter: "userId ne 'nobody'" },
        body: "filtered",
      });
      await stage.untilNewSession();
      await stage.untilGap(kept);
      await stage.loseSession();
      await stage.send(kept, "b");
      await stage.untilNewSession();
      await stage.expectRead(kept, ["a", GAP, "b"]);
      const gaps = client.read(kept).filter((text) => text === GAP);
      assert.ok(gaps.length === 1, "the gap was reported twice");
    },
  },
  {
    rule: "3.8",
    title: "a group whose continuation is refused can come back",
    async run(stage) {
      const { kept, tap } = stage;
      await stage.start({ joins: [kept] });
      await stage.deliver(kept, "a");
      await stage.loseSession();
      await stage.send(kept, "b");
      stage.token.roles = [];
      await stage.untilNewSession();
      // The client may be on its next socket already, with a new token (rule 4.9).
      await stage.until("a continuation, and the gateway's refusal", () =>
        tap.frames("ack").some(({ error }) => error?.name === "Forbidden"),
      );
      stage.note(`the server adds the session to ${kept}`);
      const path = `groups/${kept}/connections/${stage.connectionId}`;
      await stage.hub.request("PUT", path);
      await stage.expectRead(kept, ["a", GAP], ["a", "b"], ["a", GAP, "b"]);
    },
  },
  {
    rule: "3.9",
    title: "without a place, there is a gap, also if the join's ack is lost",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      await stage.deliver(plain, "a");
      await stage.loseSession();
      await stage.untilNewSession({ loses: ({ type }) => type === "ack" });
      await stage.untilAnswered("joinGroup");
      await stage.send(plain, "b");
      await stage.untilForwarded("b");
      await stage.reconnect();
      await stage.expectRead(plain, ["a", GAP, "b"], ["a", GAP]);
    },
  },
];

/**
 * Loses the session. Its successor gets the text `early` before the ack of any join, and `prompt` together with that
 * ack, because a client that tells gaps and messages in different ways may then swap them. It has caught up at `last`.
 */
async function expectGapFirst(stage, early, prompt, last) {
  const { client, plain, tap } = stage;
  const read = client.readWithLosses(plain);
  const start = read.length;
  await stage.loseSession();
  await stage.untilNewSession({ onHandshake: holdNewSession });
  await stage.send(plain, early);
  await stage.untilForwarded(early);
  await stage.allowTime(() => read.length > start);

  const delayed = [];
  tap.loses = (frame) => {
    const isDelayed = frame.type === "ack" || frame.type === "message";
    if (isDelayed) delayed.push(frame);
    return isDelayed;
  };
  stage.socket.release();
  await stage.allowTime(() => delayed.length > 0);
  await stage.send(plain, prompt);
  await stage.untilForwarded(prompt);
  tap.mend();
  stage.socket.inject(...delayed);

  await stage.until("the event gap", () => read.includes(GAP, start));
  const first = read.slice(start).find((entry) => entry !== LOSS);
  assert.ok(first === GAP, `the application got "${first}" before the gap`);
  await stage.deliver(plain, last);
}

/** Refuses the first join with the error `name`. */
function refuseJoin(name) {
  let hasRefused = false;
  return (frame, socket) => {
    if (frame.type !== "joinGroup" || hasRefused) return false;
    hasRefused = true;
    socket.inject(refusalOf(frame, name));
    return true;
  };
}

export const LEVEL_3 = [...PLACES, ...CONTINUATIONS];
