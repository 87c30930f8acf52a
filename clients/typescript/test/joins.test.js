/** Joins, leaves and closed handles whose acks are late, or are lost with the socket or the session. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import { collect, CONFIG, connect, until, within } from "./support/scene.js";
import { watchTimeline } from "./support/timeline.js";

const CONCURRENT = { concurrency: true };
const ROLES = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
/** The prefixes of the groups' names. */
const KINDS = { "with history": "kept", "without history": "plain" };

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

let scenes = 0;

/** A client behind a relay, and a group of its own. */
class Scene {
  store = memoryStore();
  claims = { roles: ROLES };
  /** The gaps and messages of the group, in the order in which the application learns of them. */
  log = [];

  static async start(t, prefix, claimsOf = () => ({})) {
    const scene = new Scene();
    scene.t = t;
    scene.group = `${prefix}.${++scenes}`;
    Object.assign(scene.claims, claimsOf(scene.group));
    scene.relay = await Relay.start(t, [gateway]);
    await scene.connect();
    return scene;
  }

  /** Starts the first client, or the next one of the store. */
  async connect() {
    const { endpoint } = this.relay;
    const getUrl = () =>
      hub.clientUrl({ user: "ada", endpoint, ...this.claims });
    this.client = await connect(this.t, undefined, {
      getUrl,
      store: this.store,
    });
    this.client.on("gap", ({ group }) => group && this.log.push("gap"));
  }

  async read(messages = this.client.messages()) {
    for await (const { group, data } of messages) {
      if (group === this.group) this.log.push(data.json);
    }
  }

  async send(...values) {
    for (const json of values) await hub.publish(this.group, { json });
  }

  /** Sends a last message, and returns the log up to it. */
  async logUpTo(last) {
    await this.send(last);
    await until(`the message ${last}`, () => this.log.includes(last));
    return this.log;
  }

  async isMember() {
    const path = `groups/${this.group}/connections`;
    return (await hub.request("GET", path)).value.length > 0;
  }

  idle() {
    return until("all acks", () => this.client.outstanding === 0);
  }

  /** Drops the gateway's frames after its greeting. The returned function waits for that many acks among them. */
  loseFrames() {
    let acks = 0;
    this.relay.down = (frame) => {
      if (frame.type === "system") return frame;
      if (frame.type === "ack") acks++;
    };
    return (count) => until(`${count} acks`, () => acks >= count);
  }

  /** Keeps requests from the gateway. Returns a list that gets, for each, the function that passes it on. */
  holdRequests() {
    const held = [];
    this.relay.up = (frame, pass) => {
      if (frame.ackId === undefined) return frame;
      held.push(() => pass(frame));
    };
    return held;
  }

  /** Answers the next request of a type with a temporary error, without passing it on. */
  async refuseNext(type) {
    let refused;
    this.relay.up = (frame) => {
      if (refused || frame.type !== type) return frame;
      refused = frame;
      // The relay needs an ack to replace, from a request that has no effect.
      return { type: "leaveGroup", group: "other", ackId: frame.ackId + 1000 };
    };
    this.relay.down = (frame) => {
      if (!refused || frame.ackId !== refused.ackId + 1000) return frame;
      const error = { name: "InternalServerError", message: "try again" };
      return { type: "ack", ackId: refused.ackId, success: false, error };
    };
    await new Promise((resolve) => {
      this.client.on("frame", ({ frame }) => frame.error && resolve());
    });
  }

  reconnect() {
    this.relay.mend();
    this.relay.cut();
  }

  /** Cuts the link until the relay is mended, and ends the session. */
  async endSession() {
    const { connectionId } = this.client;
    this.relay.refusal = "reset";
    this.relay.cut();
    await hub.request("DELETE", `connections/${connectionId}`);
  }

  /** Lets the gateway execute `join` and a publish, and then ends the session before any answer. */
  async loseJoinAndPublish(join) {
    const lostAcks = this.loseFrames();
    const reader = await join();
    const published = this.client.publish(this.group, { json: "hello" });
    published.catch(() => {});
    await lostAcks(2);
    await this.endSession();
    await this.send("reply");
    return reader;
  }
}

/** Each begins to read the scene's group, and returns the promise of the join as `ready`. */
const READERS = {
  "a handle"(scene, options) {
    const handle = scene.client.group(scene.group, options);
    void scene.read(handle);
    return handle;
  },
  "messages()"(scene, options) {
    void scene.read();
    const ready = scene.client.join(scene.group, options);
    ready.catch(() => {});
    return { ready };
  },
};

describe(
  "a join that is unanswered when its session is lost",
  CONCURRENT,
  () => {
    for (const [who, join] of Object.entries(READERS)) {
      for (const [kind, prefix] of Object.entries(KINDS)) {
        test(`is a gap for ${who}, in a group ${kind}`, async (t) => {
          const scene = await Scene.start(t, prefix);
          const { ready } = await scene.loseJoinAndPublish(() => join(scene));
          let wasMember;
          scene.client.on(
            "gap",
            () => (wasMember = scene.client.outstanding === 0),
          );
          scene.relay.mend();
          await within("the join", ready);
          assert.deepEqual(await scene.logUpTo("next"), ["gap", "next"]);
          assert.ok(wasMember);
        });
      }

      test(`is one gap for ${who}, if the next session is lost before it gets the join`, async (t) => {
        const scene = await Scene.start(t, "kept");
        const { ready } = await scene.loseJoinAndPublish(() => join(scene));
        scene.relay.mend();
        const held = scene.holdRequests();
        await until("the second join", () => held.length > 0);
        await scene.endSession();
        scene.relay.mend();
        await within("the join", ready);
        assert.deepEqual(await scene.logUpTo("next"), ["gap", "next"]);
      });

      test(`is no gap for ${who}, if the gateway never got it`, async (t) => {
        const scene = await Scene.start(t, "kept");
        const held = scene.holdRequests();
        const { ready } = join(scene);
        void scene.client.publish(scene.group, { json: "hello" });
        await until("the requests", () => held.length === 2);
        await scene.endSession();
        scene.relay.mend();
        await within("the join", ready);
        await scene.idle();
        assert.deepEqual(await scene.logUpTo("next"), ["hello", "next"]);
      });

      for (const [rewind, expected] of [
        [0, ["gap"]],
        [1, ["gap", "reply"]],
        [3, ["hello", "reply"]],
        ["epoch", ["hello", "reply"]],
      ]) {
        test(`gives ${who} with the rewind ${rewind} ${expected.join(" and ")}`, async (t) => {
          const scene = await Scene.start(t, "kept");
          const { ready } = await scene.loseJoinAndPublish(() =>
            join(scene, { rewind }),
          );
          scene.relay.mend();
          await within("the join", ready);
          assert.deepEqual(await scene.logUpTo("next"), [...expected, "next"]);
        });
      }
    }

    test("is a gap for a handle of a token's group, which has no role to join", async (t) => {
      const claimsOf = (group) => ({
        groups: [group],
        roles: ["webpubsub.sendToGroup"],
      });
      const scene = await Scene.start(t, "kept", claimsOf);
      const handle = await scene.loseJoinAndPublish(() =>
        READERS["a handle"](scene),
      );
      scene.relay.mend();
      await within("the join", handle.ready);
      assert.deepEqual(
        [await scene.logUpTo("next"), handle.gaps],
        [["gap", "next"], 1],
      );
    });

    test("is a gap for a hook", async (t) => {
      const scene = await Scene.start(t, "kept");
      const snapshot = await scene.loseJoinAndPublish(() =>
        watchTimeline(t, scene.client, scene.group, 0),
      );
      scene.relay.mend();
      await until("the list", () => !snapshot().isLoading);
      assert.equal(snapshot().gaps, 1);
    });

    test("is no gap for messages(), if that has joined before and catches up", async (t) => {
      const scene = await Scene.start(t, "kept");
      await within("the join", READERS["messages()"](scene).ready);
      await scene.loseJoinAndPublish(() => void scene.client.join(scene.group));
      scene.relay.mend();
      await scene.idle();
      assert.deepEqual(await scene.logUpTo("next"), ["hello", "reply", "next"]);
    });

    test("is a gap for messages(), if it follows an unanswered leave", async (t) => {
      const scene = await Scene.start(t, "kept");
      const { client, group } = scene;
      await within("the join", READERS["messages()"](scene).ready);
      const lostAcks = scene.loseFrames();
      const calls = [client.leave(group), client.join(group)];
      await lostAcks(2);
      await scene.endSession();
      scene.relay.mend();
      await within("the outcomes", Promise.all(calls));
      assert.deepEqual(await scene.logUpTo("next"), ["gap", "next"]);
    });

    for (const when of ["before", "after"]) {
      test(`is a gap for messages(), if the page is reloaded ${when} it learns of the loss`, async (t) => {
        const scene = await Scene.start(t, "kept");
        const { client, relay } = scene;
        await scene.loseJoinAndPublish(() => READERS["messages()"](scene));
        if (when === "after") {
          client.on("sessionLost", () => (relay.refusal = "reset"));
          relay.mend();
          await until("the loss", () => client.events.sessionLost.length > 0);
        }
        await client.suspend();
        relay.mend();
        await scene.connect();
        void scene.read();
        await scene.idle();
        assert.deepEqual(await scene.logUpTo("next"), ["gap", "next"]);
      });
    }

    test("is no gap for messages(), if the previous page had only stored it", async (t) => {
      const scene = await Scene.start(t, "kept");
      await scene.endSession();
      await until("the outage", () => scene.client.status === "reconnecting");
      READERS["messages()"](scene);
      await scene.client.suspend();
      scene.relay.mend();
      await scene.connect();
      void scene.read();
      await scene.idle();
      assert.deepEqual(await scene.logUpTo("next"), ["next"]);
    });
  },
);

describe("a leave while the session is lost", CONCURRENT, () => {
  /** Makes the calls without a session, and lets the next session execute them without answering. */
  async function loseAcksOf(t, prefix, calls) {
    const scene = await Scene.start(t, prefix);
    await within("the join", READERS["messages()"](scene).ready);
    await scene.logUpTo(1);
    await scene.endSession();
    await scene.send(2);
    for (const call of calls) scene.client[call](scene.group).catch(() => {});
    scene.relay.mend();
    // The first ack is the rejoin's.
    await scene.loseFrames()(1 + calls.length);
    return scene;
  }

  for (const [kind, prefix] of Object.entries(KINDS)) {
    for (const calls of [
      ["leave"],
      ["leave", "join", "leave"],
      ["leave", "join"],
    ]) {
      for (const loss of ["socket", "page", "session"]) {
        test(`${calls.join(", ")} holds if the ${loss} is lost before the acks, in a group ${kind}`, async (t) => {
          const scene = await loseAcksOf(t, prefix, calls);
          if (loss === "page") await scene.client.suspend();
          if (loss === "session") await scene.endSession();
          scene.reconnect();
          if (loss === "page") {
            await scene.connect();
            void scene.read();
          }
          await scene.idle();
          assert.equal(await scene.isMember(), calls.at(-1) === "join");

          await within("the last join", scene.client.join(scene.group));
          const values = (await scene.logUpTo(3)).filter(
            (entry) => entry !== "gap",
          );
          assert.deepEqual(values, [...new Set(values)]);
        });
      }
    }
  }
});

describe("a request that was refused for now", CONCURRENT, () => {
  for (const calls of [
    ["join", "leave"],
    ["leave", "join"],
  ]) {
    test(`does not undo a ${calls[1]} that is in flight behind it`, async (t) => {
      const scene = await Scene.start(t, "kept");
      const refusal = scene.refuseNext(`${calls[0]}Group`);
      const results = calls.map((call) => scene.client[call](scene.group));
      await within("the outcomes", Promise.all([refusal, ...results]));
      assert.equal(await scene.isMember(), calls[1] === "join");
    });
  }

  test("does not undo a later leave, if it is a rejoin", async (t) => {
    const scene = await Scene.start(t, "kept");
    await within("the join", READERS["messages()"](scene).ready);
    await scene.endSession();
    scene.relay.mend();
    await within("the refusal", scene.refuseNext("joinGroup"));
    await within("the leave", scene.client.leave(scene.group));
    await scene.idle();
    assert.equal(await scene.isMember(), false);
  });

  test("does not undo a later leave, if it is a join", async (t) => {
    const scene = await Scene.start(t, "kept");
    const refusal = scene.refuseNext("joinGroup");
    READERS["messages()"](scene);
    await within("the refusal", refusal);
    await within("the leave", scene.client.leave(scene.group));
    await scene.idle();
    assert.equal(await scene.isMember(), false);
  });

  test("does not undo a later handle's join, if it is a leave", async (t) => {
    const scene = await Scene.start(t, "kept");
    const first = READERS["a handle"](scene);
    await within("the first join", first.ready);
    const refusal = scene.refuseNext("leaveGroup");
    first.close();
    await within("the refusal", refusal);
    await within("the second join", READERS["a handle"](scene).ready);
    await scene.idle();
    assert.equal(await scene.isMember(), true);
  });
});

describe("join() after a handle's close", CONCURRENT, () => {
  /** Closes a handle on a slow link, and returns the requests that are under way: its leave. */
  async function closeHandle(scene) {
    const handle = scene.client.group(scene.group);
    await within("the handle's join", handle.ready);
    const held = scene.holdRequests();
    handle.close();
    await until("the leave", () => held.length === 1);
    return held;
  }

  /** Calls `join`. Sends 1 before the gateway gets the handle's leave, and 2 before it gets the join. */
  async function joinBehindLeave(scene, held) {
    const count = held.length;
    const { ready } = READERS["messages()"](scene);
    await until("the join", () => held.length > count);
    await scene.send(1);
    held[0]();
    await until("the leave", async () => !(await scene.isMember()));
    await scene.send(2);
    held.at(-1)();
    await until("the join", () => scene.isMember());
    return { ready };
  }

  for (const [kind, prefix] of Object.entries(KINDS)) {
    test(`gets no message of the handle, in a group ${kind}`, async (t) => {
      const scene = await Scene.start(t, prefix);
      await joinBehindLeave(scene, await closeHandle(scene));
      assert.deepEqual(await scene.logUpTo(3), [3]);
    });

    test(`gets none that has waited for another group's join, in a group ${kind}`, async (t) => {
      const scene = await Scene.start(t, prefix);
      const other = `kept.other.${scene.group}`;
      await within("the other join", scene.client.group(other).ready);
      const held = await closeHandle(scene);
      scene.client.group(other);
      await until("the other join", () => held.length === 2);
      await hub.publish(other, { json: 0 });
      const { ready } = await joinBehindLeave(scene, held);
      await within("the join", ready);
      held[1]();
      assert.deepEqual(await scene.logUpTo(3), [3]);
    });

    test(`gets none if the acks are lost with the socket, in a group ${kind}`, async (t) => {
      const scene = await Scene.start(t, prefix);
      const held = await closeHandle(scene);
      const lostAcks = scene.loseFrames();
      const { ready } = await joinBehindLeave(scene, held);
      await lostAcks(2);
      await scene.send(3);
      scene.reconnect();
      await within("the join", ready);
      // Without history, nothing tells that 1 precedes the join and that 3 follows it.
      const first = prefix === "kept" ? 3 : "gap";
      assert.deepEqual(await scene.logUpTo(4), [first, 4]);
    });

    test(`gets none if the previous page has left, in a group ${kind}`, async (t) => {
      const scene = await Scene.start(t, prefix);
      const [passLeave] = await closeHandle(scene);
      const lostAcks = scene.loseFrames();
      await scene.send(1);
      passLeave();
      await lostAcks(1);
      await scene.send(2);
      await scene.client.suspend();
      scene.relay.mend();
      await scene.connect();
      await within("the join", READERS["messages()"](scene).ready);
      assert.deepEqual(await scene.logUpTo(3), [3]);
    });

    test(`gets what follows it without a leave, also if its ack is lost, in a group ${kind}`, async (t) => {
      const scene = await Scene.start(t, prefix);
      const handle = scene.client.group(scene.group);
      await within("the handle's join", handle.ready);
      const lostAcks = scene.loseFrames();
      handle.close();
      READERS["messages()"](scene);
      await lostAcks(1);
      await scene.send(1);
      scene.reconnect();
      assert.deepEqual(await scene.logUpTo(2), [1, 2]);
    });
  }
});

describe("a refusal for now that is lost with the socket", CONCURRENT, () => {
  for (const calls of [
    ["join", "leave"],
    ["leave", "join"],
  ]) {
    for (const sockets of [1, 2]) {
      test(`does not undo a later ${calls[1]}, if ${sockets} sockets lose the acks`, async (t) => {
        const scene = await Scene.start(t, "kept");
        const lostAcks = scene.loseFrames();
        // To the gateway, a refused request is one that it never got.
        const held = scene.holdRequests();
        const results = calls.map((call) => scene.client[call](scene.group));
        await until("the requests", () => held.length === 2);
        held[1]();
        await lostAcks(1);
        scene.reconnect();
        if (sockets === 2) {
          await scene.loseFrames()(2);
          scene.reconnect();
        }
        await within("the outcomes", Promise.all(results));
        assert.equal(await scene.isMember(), calls[1] === "join");
      });
    }
  }
});

describe("a join that a renewal undoes before its ack", CONCURRENT, () => {
  for (const [who, join] of Object.entries(READERS)) {
    for (const [kind, prefix] of Object.entries(KINDS)) {
      for (const back of ["role", "group"]) {
        test(`is a gap for ${who}, in a group ${kind}, if the next token has the ${back}`, async (t) => {
          const scene = await Scene.start(t, prefix, (user) => ({ user }));
          const { relay, group } = scene;
          const lostAcks = scene.loseFrames();
          const { ready } = join(scene);
          await lostAcks(1);

          // The client never hears of the renewal that takes the group away.
          let isRenewed = false;
          relay.down = (frame) => {
            isRenewed ||= frame.event === "renewed";
          };
          scene.claims.roles = [];
          await hub.revokeTokens(group);
          await until("the renewal", () => isRenewed);
          await scene.send("missed");
          scene.claims.roles = ROLES;
          if (back === "group") scene.claims.groups = [group];
          relay.down = (frame) => frame.event !== "disconnected" && frame;
          relay.cut(4001);

          await within("the join", ready);
          assert.deepEqual(await scene.logUpTo("next"), ["gap", "next"]);
        });
      }
    }
  }
});

describe("acks that overtake a closed handle's message", CONCURRENT, () => {
  for (const [who, join] of Object.entries(READERS)) {
    for (const [kind, prefix] of Object.entries(KINDS)) {
      for (const when of ["before", "after"]) {
        test(`hide no gap from ${who} that joins ${when} the resume, in a group ${kind}`, async (t) => {
          const scene = await Scene.start(t, prefix);
          const { client, relay } = scene;
          const handle = client.group(scene.group);
          await within("the handle's join", handle.ready);
          // By R16, a suspended session's socket gets acks but no messages, and then 4001.
          relay.down = (frame) => frame.type !== "message" && frame;
          await scene.send(1);
          handle.close();
          await until("the leave", async () => !(await scene.isMember()));
          await scene.idle();
          await scene.send(2);
          if (when === "before") await within("the join", join(scene).ready);
          relay.mend();
          relay.cut(4001);
          await until("the message", () => client.frames("message").length);
          if (when === "after") await within("the join", join(scene).ready);

          const log = await scene.logUpTo(3);
          assert.ok(!log.includes(1) || log.includes("gap"), String(log));
          if (when === "after" && log.includes(1)) {
            assert.deepEqual(log, [1, "gap", 3]);
          }
        });
      }
    }
  }
});

describe("acks that overtake a message from before a leave", CONCURRENT, () => {
  /** Leaves while `stale` waits in the outbox. By R16, a suspended session's socket gets acks but no messages. */
  async function leaveBefore(scene, stale, leave) {
    scene.relay.down = (frame) => frame.type !== "message" && frame;
    await stale();
    await leave();
    await until("the leave", async () => !(await scene.isMember()));
    await scene.idle();
    await scene.send("missed");
  }

  async function assertNoSilentHole(scene) {
    const log = await scene.logUpTo("next");
    assert.ok(!log.includes("stale") || log.includes("gap"), String(log));
  }

  for (const [who, join] of Object.entries(READERS)) {
    test(`hide no gap from ${who}, if the message waits for another group's join`, async (t) => {
      const scene = await Scene.start(t, "plain");
      const { client, relay, group } = scene;
      const other = `kept.other.${group}`;
      const handle = client.group(group);
      await within("the join", handle.ready);
      await within("the other join", client.group(other).ready);
      const stale = async () => {
        await hub.publish(other, { json: 0 });
        await scene.send("stale");
      };
      await leaveBefore(scene, stale, () => handle.close());
      const held = scene.holdRequests();
      const { ready } = join(scene);
      await until("the join", () => held.length === 1);
      client.group(other);
      await until("the other join", () => held.length === 2);
      relay.mend();
      relay.cut(4001);
      await within("the join", ready);
      await assertNoSilentHole(scene);
    });
  }

  test("hide no gap from a handle that is opened between two such messages", async (t) => {
    const scene = await Scene.start(t, "plain");
    const { client, relay, group } = scene;
    const handle = client.group(group);
    await within("the join", handle.ready);
    const stale = () => scene.send("first", "stale");
    await leaveBefore(scene, stale, () => handle.close());
    const slow = [];
    relay.down = (frame, pass) => {
      if (slow.length === 0 && frame.data !== "stale") return frame;
      slow.push(() => pass(frame));
    };
    relay.cut(4001);
    await until("the first message", () => client.frames("message").length);
    await until("the second message", () => slow.length);
    const { ready } = READERS["a handle"](scene);
    for (const pass of slow) pass();
    relay.mend();
    await within("the join", ready);
    await assertNoSilentHole(scene);
  });

  test("hide no gap from a handle, while a closed handle's join is unanswered", async (t) => {
    const scene = await Scene.start(t, "plain");
    const { client, relay, group } = scene;
    const handle = client.group(group);
    await within("the join", handle.ready);
    const stale = () => scene.send("stale");
    await leaveBefore(scene, stale, () => handle.close());
    await within("the join", READERS["a handle"](scene).ready);
    const held = scene.holdRequests();
    const third = client.group(group);
    third.ready.catch(() => {});
    await until("the third join", () => held.length === 1);
    third.close();
    relay.mend();
    relay.cut(4001);
    await scene.idle();
    await assertNoSilentHole(scene);
  });

  for (const who of ["the previous page", "the next page"]) {
    test(`hide no gap after a reload, if ${who} joins`, async (t) => {
      const scene = await Scene.start(t, "plain");
      const { client, relay, group } = scene;
      await within("the join", client.join(group));
      const stale = () => scene.send("stale");
      await leaveBefore(scene, stale, () => client.leave(group));
      const joinsBefore = who === "the previous page";
      if (joinsBefore) await within("the join", client.join(group));
      relay.refusal = "reset";
      relay.cut(4001);
      await until("the close", () => client.events.disconnected.length > 0);
      await client.suspend();
      relay.mend();
      await scene.connect();
      void scene.read();
      if (!joinsBefore) await within("the join", scene.client.join(group));
      await assertNoSilentHole(scene);
    });
  }

  async function refuseToken({ relay }) {
    relay.refusal = "reset";
    relay.cut(4001);
    await until("the next attempt", () => relay.refused > 0);
    relay.mend();
  }

  test("hide no gap from messages(), if the next token names the group", async (t) => {
    const scene = await Scene.start(t, "plain");
    const { client, group } = scene;
    await within("the join", READERS["messages()"](scene).ready);
    const stale = () => scene.send("stale");
    await leaveBefore(scene, stale, () => client.leave(group));
    scene.claims.groups = [group];
    await refuseToken(scene);
    await until("the renewal", () => scene.isMember());
    await assertNoSilentHole(scene);
  });

  const nothing = () => {};

  test("are no gap for a later handle, if no message was overtaken", async (t) => {
    const scene = await Scene.start(t, "plain");
    const handle = scene.client.group(scene.group);
    await within("the join", handle.ready);
    await leaveBefore(scene, nothing, () => handle.close());
    await refuseToken(scene);
    await within("the join", READERS["a handle"](scene).ready);
    assert.deepEqual(await scene.logUpTo("next"), ["next"]);
  });

  test("are no gap for later handles that rewind together", async (t) => {
    const scene = await Scene.start(t, "kept");
    const { client, group } = scene;
    const handle = client.group(group);
    await within("the join", handle.ready);
    await leaveBefore(scene, nothing, () => handle.close());
    await refuseToken(scene);
    const handles = [1, 2, 3].map(() => client.group(group, { rewind: 1 }));
    await within("the joins", Promise.all(handles.map(({ ready }) => ready)));
    assert.deepEqual(scene.log, []);
  });

  test("are one gap for messages(), also if it joins once more", async (t) => {
    const scene = await Scene.start(t, "plain");
    const { client, group } = scene;
    await within("the join", READERS["messages()"](scene).ready);
    await leaveBefore(scene, nothing, () => client.leave(group));
    await within("the second join", client.join(group));
    await refuseToken(scene);
    await scene.logUpTo(1);
    await within("the third join", client.join(group));
    assert.deepEqual(await scene.logUpTo(2), ["gap", 1, 2]);
  });
});

describe("a join that the client has to repeat", CONCURRENT, () => {
  /** Starts with the messages 1 and 2 in history. */
  async function start(t) {
    const scene = await Scene.start(t, "kept", (user) => ({ user }));
    await scene.send(1, 2);
    return scene;
  }

  async function assertRewoundOnce(scene, gaps = ["gap"]) {
    assert.deepEqual(await scene.logUpTo(3), [...gaps, 1, 2, 3]);
  }

  test("rewinds once, if the leave before it was refused for now", async (t) => {
    const scene = await start(t);
    const refusal = scene.refuseNext("leaveGroup");
    const left = scene.client.leave(scene.group);
    const { ready } = READERS["messages()"](scene, { rewind: 2 });
    await within("the outcomes", Promise.all([refusal, left, ready]));
    await assertRewoundOnce(scene);
  });

  test("rewinds once, if that refusal was lost with the socket", async (t) => {
    const scene = await start(t);
    const lostAcks = scene.loseFrames();
    const held = scene.holdRequests();
    const left = scene.client.leave(scene.group);
    const { ready } = READERS["messages()"](scene, { rewind: 2 });
    await until("the requests", () => held.length === 2);
    held[1]();
    await lostAcks(1);
    scene.reconnect();
    await within("the outcomes", Promise.all([left, ready]));
    await assertRewoundOnce(scene);
  });

  test("rewinds once, if the server has undone it before its lost ack", async (t) => {
    const scene = await start(t);
    const lostAcks = scene.loseFrames();
    const { ready } = READERS["messages()"](scene, { rewind: 2 });
    await lostAcks(1);
    const { connectionId } = scene.client;
    const path = `groups/${scene.group}/connections/${connectionId}`;
    await hub.request("DELETE", path);
    await until("the removal's gap", () => scene.log.includes("gap"));
    scene.reconnect();
    await within("the join", ready);
    await assertRewoundOnce(scene, ["gap", "gap"]);
  });
});
