/** The rules of all levels about direct messages, and about groups that the server adds or removes. */
import assert from "node:assert/strict";

import { DIRECT, GAP, LOSS } from "../kit/client.js";
import { ROLES } from "../kit/stage.js";

function needs(...wanted) {
  return (features) =>
    ["everyGap", ...wanted].every((feature) => features.includes(feature));
}

function isGap(entry) {
  return entry === GAP || entry === LOSS;
}

function untilText(stage, group, text) {
  return stage.until(`the event message with "${text}"`, () =>
    stage.client.read(group).includes(text),
  );
}

async function deliverDirectly(stage, text) {
  await stage.sendAsServer(DIRECT, text);
  await untilText(stage, DIRECT, text);
}

/** Waits for a gap after the group's `text`. It need not have an error, because not each client has those. */
function untilLost(stage, group, text) {
  const read = stage.client.readWithLosses(group);
  return stage.until(`the event gap for ${group}, after "${text}"`, () =>
    read.slice(read.indexOf(text)).some(isGap),
  );
}

/** Starts a client that only the server can add to a group, and lets it read "a" there. */
async function startInServerGroup(stage, settings) {
  stage.token.roles = [ROLES.send];
  await stage.start({ serverGroups: [stage.plain], ...settings });
  await stage.addToGroup(stage.plain);
  await stage.deliver(stage.plain, "a");
}

/** Starts a client that joins a group, and lets it read "a" there. */
async function startJoined(stage, group) {
  await stage.start({ joins: [group] });
  await stage.deliver(group, "a");
}

/** The client misses a message of a lost group. When the server adds it again, it must have a gap, and then "b". */
async function expectReturn(stage, group) {
  const read = stage.client.readWithLosses(group);
  const start = read.length;
  await stage.send(group, "missed");
  await stage.addToGroup(group);
  await stage.deliver(group, "b");
  const first = read.slice(start).find((entry) => entry !== LOSS);
  assert.ok(first === GAP, `the application got "${first}" before the gap`);
  await stage.expectRead(group, ["a", GAP, "b"]);
}

const LOST_SESSIONS = [
  {
    rule: "1.19",
    title: "a lost session is one gap without a group, and a resume is none",
    needs: needs(),
    async run(stage) {
      const read = stage.client.readWithLosses(DIRECT);
      await stage.start();
      await deliverDirectly(stage, "a");
      await stage.reconnect();
      await deliverDirectly(stage, "b");
      await stage.loseSession();
      await stage.sendAsServer(DIRECT, "missed");
      await stage.allowTime(() => read.includes(GAP));
      assert.ok(!read.includes(GAP), "a gap has come before the new session");
      await stage.untilNewSession();
      await stage.untilGap(DIRECT);
      await deliverDirectly(stage, "c");
      assert.deepEqual(read, ["a", "b", GAP, "c"]);
      stage.expectReason(DIRECT, "session");
    },
  },
  {
    rule: "1.20",
    title: "a group that the server has added is lost with the session",
    needs: needs("serverGroups"),
    async run(stage) {
      await startInServerGroup(stage);
      await stage.loseSession();
      await stage.untilNewSession();
      await untilLost(stage, stage.plain, "a");
      await expectReturn(stage, stage.plain);
    },
  },
  {
    rule: "2.13",
    title: "a restart after the session's end has the gaps of a lost session",
    needs: needs("store"),
    async run(stage) {
      const { client, plain } = stage;
      stage.token.groups = [plain];
      await stage.start({ isConsumer: true });
      await stage.deliver(plain, "a");
      await client.stop({ endSession: false });
      await stage.endSession();
      await client.restart();
      await stage.untilGap(DIRECT);
      await stage.untilGap(plain);
    },
  },
  {
    rule: "2.13",
    title: "so has a restart after the client has ended the session itself",
    needs: needs("store"),
    async run(stage) {
      const { client, plain } = stage;
      await stage.start({ isConsumer: true, isPlain: true, joins: [plain] });
      await stage.deliver(plain, "a");
      await stage.allowTime(() => false);
      await client.stop({ endSession: true });
      if (!client.has("endSession")) await stage.endSession();
      await stage.send(plain, "missed");
      await client.restart();
      await stage.ask("join", plain);
      await stage.untilGap(plain);
      await stage.deliver(plain, "b");
      await stage.expectRead(plain, ["a", GAP, "b"], ["a", "a", GAP, "b"]);
      await stage.untilGap(DIRECT);
    },
  },
  {
    rule: "3.14",
    title: "a session that has left no tombstone is a gap in spite of history",
    needs: needs(),
    async run(stage) {
      const { kept } = stage;
      await startJoined(stage, kept);
      await stage.loseSession();
      await stage.send(kept, "b");
      await stage.untilNewSession({ loses: ({ event }) => event === "ended" });
      await stage.expectRead(kept, ["a", GAP, "b"]);
      stage.expectReason(kept, "doubt");

      // An open socket gets no tombstone, so the client must ask for it.
      stage.tap.mend();
      await stage.endSessionWith(1008);
      await stage.send(kept, "c");
      await stage.expectRead(kept, ["a", GAP, "b", "c"]);
    },
  },
];

/** Starts a consumer with the client's defaults, which has "a" in hand. */
async function startWithMessageInHand(stage) {
  const { client, plain } = stage;
  await stage.start({ isConsumer: true, isPlain: true, joins: [plain] });
  client.isProcessing = false;
  await stage.deliver(plain, "a");
}

const SLOW_READERS = [
  {
    rule: "2.11",
    title: "a message whose handler has thrown comes again after a restart",
    needs: needs("store"),
    async run(stage) {
      const { client, plain } = stage;
      await startWithMessageInHand(stage);
      await client.stop({ endSession: false, throws: true });
      client.isProcessing = true;
      await client.restart();
      await stage.ask("join", plain);
      await stage.expectRead(plain, ["a", "a"]);
    },
  },
  {
    rule: "2.14",
    title: "a slow reader has the gap after the earlier messages",
    needs: needs("store"),
    async run(stage) {
      const { client, plain } = stage;
      await startWithMessageInHand(stage);
      await stage.send(plain, "b", "c");
      await stage.untilForwarded("c");
      await stage.allowTime(() => false);
      await stage.loseSession();
      await stage.send(plain, "missed");
      await stage.untilNewSession();
      await stage.untilAnswered("joinGroup");
      await stage.allowTime(() => client.read(plain).includes(GAP));
      client.resumeProcessing(plain);
      await stage.deliver(plain, "d");
      const before = client.read(plain).at(-2);
      assert.ok(before === GAP, `"${before}" has come after the last gap`);
    },
  },
];

const ADDITIONS = [
  {
    rule: "3.13",
    title: "a quiet group that the server has added is lost with the session",
    needs: needs("serverGroups"),
    async run(stage) {
      const { client, plain, tap } = stage;
      stage.token.roles = [ROLES.send];
      await stage.start({ serverGroups: [plain] });
      await stage.addToGroup(plain);
      await stage.until(
        "the frame added",
        () => tap.frames("added").length > 0,
      );
      // The client has had that frame once it has a later message.
      await deliverDirectly(stage, "later");
      await stage.loseSession();
      await stage.untilNewSession();
      await stage.until(`the event gap for ${plain}`, () =>
        client.readWithLosses(plain).some(isGap),
      );
      stage.expectReason(plain, "session");
    },
  },
  {
    rule: "3.13",
    title: "the return to a quiet group is a gap",
    needs: needs(),
    async run(stage) {
      const { plain } = stage;
      await startJoined(stage, plain);
      await stage.removeFromGroup(plain);
      await untilLost(stage, plain, "a");
      const read = stage.client.readWithLosses(plain);
      const start = read.length;
      await stage.addToGroup(plain);
      await stage.until(`the event gap for ${plain}`, () =>
        read.slice(start).includes(GAP),
      );
    },
  },
];

const REMOVALS = [
  {
    rule: "3.10",
    title: "a removal is a gap, and the client does not join again",
    needs: needs(),
    async run(stage) {
      const { plain, tap } = stage;
      await startJoined(stage, plain);
      const joinCount = tap.frames("joinGroup").length;
      const hasJoined = () => tap.frames("joinGroup").length > joinCount;
      await stage.removeFromGroup(plain);
      await untilLost(stage, plain, "a");
      await stage.allowTime(hasJoined);
      assert.ok(!hasJoined(), "the client has undone the server's removal");
    },
  },
  {
    rule: "3.10",
    title: "a group that the server adds again has another gap first",
    needs: needs(),
    async run(stage) {
      await startJoined(stage, stage.kept);
      await stage.removeFromGroup(stage.kept);
      await untilLost(stage, stage.kept, "a");
      stage.expectReason(stage.kept, "removal");
      await expectReturn(stage, stage.kept);
      stage.expectReason(stage.kept, "removal");
    },
  },
  {
    rule: "3.11",
    title: "a repeated removed is no gap",
    needs: needs(),
    async run(stage) {
      const { plain } = stage;
      await startJoined(stage, plain);
      await stage.removeFromGroup(plain);
      await stage.addToGroup(plain);
      await stage.deliver(plain, "b");
      stage.socket.inject(...stage.tap.frames("removed"));
      await stage.deliver(plain, "c");
      await stage.expectRead(plain, ["a", GAP, "b", "c"]);
    },
  },
  {
    rule: "3.12",
    title: "leaving a group whose join was refused sends nothing",
    needs: needs("leave"),
    async run(stage) {
      const { kept, tap } = stage;
      await startJoined(stage, kept);
      await stage.loseSession();
      stage.token.roles = [];
      await stage.untilNewSession();
      await untilLost(stage, kept, "a");
      stage.expectReason(kept, "permission");
      await stage.client.outcomes([
        stage.client.request("leave", { group: kept }),
      ]);
      const leaves = tap.frames("leaveGroup");
      assert.ok(leaves.length === 0, "the client has sent a leaveGroup");
    },
  },
  {
    rule: "4.10",
    title:
      "messages from before a removal arrive, although renewed lacks their group",
    needs: needs(),
    async run(stage) {
      const { plain } = stage;
      await startJoined(stage, plain);
      stage.goOffline();
      await stage.send(plain, "b");
      await stage.removeFromGroup(plain);
      await stage.reconnect();
      await untilText(stage, plain, "b");
      await untilLost(stage, plain, "a");
    },
  },
  {
    rule: "4.10",
    title: "a removal is a gap, although renewed has its group",
    needs: needs(),
    async run(stage) {
      const { plain } = stage;
      await startJoined(stage, plain);
      stage.goOffline();
      await stage.removeFromGroup(plain);
      await stage.send(plain, "missed");
      await stage.addToGroup(plain);
      await stage.send(plain, "b");
      await stage.reconnect();
      await stage.expectRead(plain, ["a", GAP, "b"]);
    },
  },
];

export const EVERY_GAP = [
  ...LOST_SESSIONS,
  ...SLOW_READERS,
  ...ADDITIONS,
  ...REMOVALS,
];
