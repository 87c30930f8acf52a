/** Level 4: changing rights. */
import assert from "node:assert/strict";

import { GAP } from "../kit/client.js";
import { ROLES } from "../kit/stage.js";

/** Starts a client that has the group only because its token names it, and lets it read "a". */
async function startInGroup(stage, group) {
  Object.assign(stage.token, { roles: [ROLES.send], groups: [group] });
  await stage.start();
  await stage.deliver(group, "a");
}

/** Waits until the client has read all that its socket has brought so far, by a request that comes after it. */
function untilHeard(stage) {
  const requests = stage.client.publish(stage.otherPlain, "anybody there?");
  return stage.expectOutcomes(requests, "acknowledged");
}

/** Cuts the socket. The resume must have a token of the route, from the index `oldest` on, and `removals`. */
async function expectResume(stage, oldest, removals) {
  await untilHeard(stage);
  const { query } = await stage.reconnect();
  assert.ok(
    stage.tokens.indexOf(query.get("oncewire_token")) >= oldest,
    "the resume does not have the newest token in oncewire_token",
  );
  assert.ok(
    query.get("oncewire_removals") === String(removals),
    `the resume must have oncewire_removals=${removals}`,
  );
}

export const LEVEL_4 = [
  {
    rule: "4.1",
    title: "each resume has the newest token, and the session's removals",
    async run(stage) {
      await startInGroup(stage, stage.plain);
      await expectResume(stage, 0, 0);
      const tokenCount = stage.tokens.length;
      await stage.changeRights({ groups: [] });
      await expectResume(stage, tokenCount, 1);
      await stage.loseSession();
      await stage.untilNewSession();
      await expectResume(stage, tokenCount, 0);
    },
  },
  {
    rule: "4.2",
    title: "after 4001, the session goes on with a new token",
    async run(stage) {
      const { plain, otherPlain } = stage;
      await stage.start({ joins: [otherPlain] });
      const requests = await stage.publishWithoutAcks(plain, "a");
      stage.route.fail("resets", 1);
      await stage.changeRights({});
      await stage.reconnect();
      await stage.expectOutcomes(requests, "acknowledged");
      await stage.expectStored(plain, ["a"]);
      await stage.expectRead(otherPlain, []);
      stage.expectOneSession();
    },
  },
  {
    rule: "4.3",
    title: "another user's token does not get the session or its requests",
    async run(stage) {
      const { client, plain, tap } = stage;
      await stage.start();
      stage.lose("sendToGroup");
      await stage.publishUnanswered(plain, "a");
      const { connectionId } = stage;
      const { user } = stage.token;
      const tokenCount = stage.tokens.length;
      // The client may stop.
      client.adapter.mayEnd = true;
      stage.note("the server revokes the tokens. New ones have another user");
      stage.token.user += "-other";
      await stage.hub.revokeTokens(user);
      tap.mend();
      await stage.until("a call of the route (rule 4.2)", () => {
        return stage.tokens.length > tokenCount;
      });
      await stage.untilQuiet(() => stage.sessions.length);
      for (const { query } of tap.sockets) {
        if (query.get("awps_connection_id") !== connectionId) continue;
        assert.ok(
          stage.tokens.indexOf(query.get("oncewire_token")) < tokenCount,
          "a resume has the other user's token in oncewire_token",
        );
      }
      await stage.expectStored(plain, []);
    },
  },
  {
    rule: "4.4",
    title: "a group that renewed lacks is interrupted",
    async run(stage) {
      const { plain } = stage;
      await startInGroup(stage, plain);
      await stage.changeRights({ groups: [] });
      await untilHeard(stage);
      await stage.send(plain, "missed");
      await stage.changeRights({ groups: [plain] });
      await stage.expectRead(plain, ["a", GAP]);
    },
  },
  {
    rule: "4.5",
    title: "interrupted shows a loss whose renewed never came",
    async run(stage) {
      const { plain } = stage;
      await startInGroup(stage, plain);
      stage.tap.loses = ({ event, groups }) =>
        event === "renewed" && !groups.includes(plain);
      await stage.changeRights({ groups: [] });
      await stage.send(plain, "missed");
      await stage.changeRights({ groups: [plain] });
      await stage.expectRead(plain, ["a", GAP]);
    },
  },
  {
    rule: "4.6",
    title: "a group that comes back has a gap first, or is continued",
    async run(stage) {
      const { kept } = stage;
      await startInGroup(stage, kept);
      await stage.changeRights({ groups: [] });
      await stage.send(kept, "missed");
      await stage.changeRights({ groups: [kept] });
      await stage.send(kept, "b");
      await stage.expectRead(
        kept,
        ["a", GAP, "b"],
        ["a", "missed", "b"],
        ["a", GAP, "missed", "b"],
      );
    },
  },
  {
    rule: "4.7",
    title: "a group that is new in named does not lose messages silently",
    async run(stage) {
      const { kept } = stage;
      stage.token.roles = [ROLES.send];
      await stage.start({ groups: [kept] });
      await stage.send(kept, "before the right");
      await stage.changeRights({ groups: [kept] });
      await untilHeard(stage);
      await stage.loseSession();
      await stage.send(kept, "a");
      await stage.untilNewSession();
      await stage.expectRead(kept, [GAP], ["a"], [GAP, "a"]);
    },
  },
  {
    rule: "4.8",
    title: "a join that a renewal has undone is made again",
    async run(stage) {
      const { plain } = stage;
      await stage.start();
      stage.lose("ack");
      const join = stage.client.request("join", { group: plain });
      await stage.untilAnswered("joinGroup");
      stage.lose("ack", "joinGroup");
      await stage.changeRights({ roles: [] });
      await stage.changeRights({ roles: [ROLES.join] });
      await stage.reconnect();
      await stage.expectOutcomes([join], "acknowledged");
      await stage.expectRead(plain, [], [GAP]);
    },
  },
  {
    rule: "4.9",
    title: "a refused publish is not repeated with new rights",
    async run(stage) {
      const { client, plain } = stage;
      stage.token.roles = [];
      await stage.start();
      const requests = await stage.publishWithoutAcks(plain, "a");
      stage.token.roles = [ROLES.send];
      stage.tap.mend();
      stage.socket.inject(stage.tap.frames("ack").at(-1));
      await stage.expectOutcomes(requests, "Forbidden");
      await stage.changeRights({});
      await stage.expectOutcomes(client.publish(plain, "b"), "acknowledged");
      await stage.expectStored(plain, ["b"]);
    },
  },
];
