/** Level 1: sessions. */
import assert from "node:assert/strict";

import { GAP } from "../kit/client.js";
import { ROLES } from "../kit/stage.js";
import {
  expectJoinsFirst,
  expectManyResentInOrder,
  numbered,
  publishCountOf,
  refusalOf,
} from "./shared.js";

/** For the scenarios in which the client must give up waiting. */
const IMPATIENT = { responseTimeoutMs: 1_000 };
const IN_FLIGHT_MAX = 512;
/** Rule 1.10 says "about 2 MiB". */
const BYTES_IN_FLIGHT_MAX = 4 * 2 ** 20;
/** Far less than the pauses of rule 1.13 take between six attempts. A slow machine only makes them longer. */
const BACKOFF_MS_MIN = 250;
/** Far more attempts than a client that backs off makes in `BACKOFF_MS_MIN`. */
const ATTEMPTS_MAX = 10;
/** All but the last need escapes in JSON. The last has characters that other formats escape. */
const AWKWARD_TEXTS = [
  'say "hi"',
  "C:\\work\\new\\u0041\\",
  "one\ntwo\r\n",
  "\t\b\f\u0000\u0001\u001b\u001f",
  ' {"data":[1]},/ ',
  "é € 😀 \u007f %41 $1 &amp;",
];

const CONNECT = [
  {
    rule: "1.1",
    title: "each session has a new client URL",
    async run(stage) {
      await stage.start();
      await stage.loseSession();
      await stage.untilNewSession();
      expectNewUrl(stage);
    },
  },
  {
    rule: "1.1",
    title: "a call of the route that fails is tried again",
    async run(stage) {
      await stage.start();
      await stage.loseSession();
      // An HTTP library may hide the first failure, by a retry of its own.
      stage.route.fail("resets", 2);
      stage.tap.mend();
      await stage.until(
        "another call of the route, and a new session",
        () => stage.sessions.length > 1,
      );
    },
  },
  {
    rule: "1.2",
    title: "a resume has the id and the token of the latest session",
    async run(stage) {
      await stage.start();
      await stage.loseSession();
      await stage.untilNewSession();
      const { connectionId, reconnectionToken } = stage.sessions[1];
      await stage.until(
        "the event session for the new session",
        () => stage.client.connectionId === connectionId,
      );
      const { query } = await stage.reconnect();
      assert.ok(
        query.get("awps_connection_id") === connectionId &&
          query.get("awps_reconnection_token") === reconnectionToken,
        "the resume does not have the id and the token of the last connected",
      );
    },
  },
  {
    rule: "1.3",
    title: "unknown frames, stray acks and a repeated connected do nothing",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      await stage.deliver(plain, "a");
      const { socket } = stage;
      const { type, event, userId, connectionId, reconnectionToken } =
        stage.sessions[0];
      socket.inject({ type: "future" });
      socket.inject({ type: "system", event: "future" });
      socket.inject({ type: "ack", ackId: 999_999, success: true });
      socket.inject({ type, event, userId, connectionId, reconnectionToken });
      socket.inject(await stage.untilForwarded("a"));
      await stage.expectRead(plain, ["a"]);
      assert.ok(stage.socket === socket, "the client has given up its socket");
    },
  },
  {
    rule: "1.3",
    title: "a large message may have fragments and unknown properties",
    async run(stage) {
      const { plain } = stage;
      const large = "é".repeat(150_000);
      await stage.start({ joins: [plain] });
      stage.tap.loses = (frame, socket) => {
        if (frame.data !== large) return false;
        socket.inject({ ...frame, future: {} });
        return true;
      };
      await stage.send(plain, large);
      await stage.expectRead(plain, [large]);
    },
  },
];

function expectNewUrl(stage) {
  const opened = stage.tap.sockets.filter(
    (socket) => !socket.isResume && socket.frames("connected").length > 0,
  );
  const [first, second] = opened.map(({ query }) => query.get("access_token"));
  assert.ok(first !== second, "the new session has the URL of the old one");
}

const READ = [
  {
    rule: "1.4",
    title: "a repeat is dropped, but not a new message with the same text",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      stage.lose("sequenceAck");
      await stage.deliver(plain, "a");
      await stage.deliver(plain, "b");
      // A client can spare itself the gateway's own repeats, with `oncewire_sequence`.
      stage.socket.inject(await stage.untilForwarded("b"));
      await stage.reconnect();
      await stage.send(plain, "b");
      await stage.expectRead(plain, ["a", "b", "b"]);
    },
  },
  {
    rule: "1.4",
    title: "sequence ids may skip numbers",
    async run(stage) {
      const { plain } = stage;
      // The gateway skips some after 128 messages.
      const texts = numbered(140);
      await stage.start({ joins: [plain] });
      stage.lose("sequenceAck");
      await stage.send(plain, ...texts);
      await stage.expectRead(plain, texts);
    },
  },
  {
    rule: "1.5",
    title: "each message gets a sequenceAck, also a repeated one",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      stage.lose("sequenceAck");
      await stage.send(plain, "a");
      const message = await stage.untilForwarded("a");
      const isItsAck = ({ sequenceId }) => sequenceId === message.sequenceId;
      const hasAcked = () => stage.socket.frames("sequenceAck").some(isItsAck);
      await stage.until("the message's sequenceAck", hasAcked);
      const { query } = await stage.reconnect();
      // That parameter is a sequenceAck too, so the gateway repeats nothing.
      if (Number(query.get("oncewire_sequence")) === message.sequenceId) return;
      await stage.until("a sequenceAck for the repeat", hasAcked);
    },
  },
  {
    rule: "1.6",
    title: "a message may come before the ack of its join",
    async run(stage) {
      const { plain } = stage;
      await stage.start();
      stage.lose("ack", "message");
      const join = stage.client.request("join", { group: plain });
      await stage.untilAnswered("joinGroup");
      await stage.send(plain, "a");
      await stage.untilForwarded("a");
      stage.tap.cut();
      stage.lose("ack");
      await stage.until("the message again, after a resume", () => {
        return stage.tap.frames("message").length > 1;
      });
      await stage.allowTime(() => stage.client.read(plain).length > 0);
      await stage.reconnect();
      await stage.expectOutcomes([join], "acknowledged");
      await stage.expectRead(plain, ["a"]);
    },
  },
  {
    rule: "1.6",
    title: "a group of the token is read without a join",
    async run(stage) {
      const { plain } = stage;
      Object.assign(stage.token, { roles: [], groups: [plain] });
      await stage.start();
      await stage.send(plain, "a");
      await stage.expectRead(plain, ["a"]);
    },
  },
];

const SEND = [
  {
    rule: "1.7",
    title: "ack ids count up, also across a resume",
    async run(stage) {
      const { client, plain } = stage;
      const texts = ["a", "b", "c", "d"];
      await stage.start();
      await client.outcomes(client.publish(plain, "a", "b", "c"));
      await stage.reconnect();
      await client.outcomes(client.publish(plain, "d"));
      const ids = texts.map((text) => stage.copiesOf(text)[0]?.ackId);
      assert.ok(
        ids.every((id, index) => id > (ids[index - 1] ?? 0)),
        `the publishes have the ack ids ${ids}`,
      );
      await stage.expectStored(plain, texts);
    },
  },
  {
    rule: "1.7",
    title: "texts and group names may have any character",
    async run(stage) {
      const { awkward, client } = stage;
      stage.tap.loses = ({ type, text }) => {
        if (type !== "undecodable") return;
        stage.fail(`the client has sent a frame that is not valid: ${text}`);
      };
      await stage.start({ joins: [awkward] });
      const requests = client.publish(awkward, ...AWKWARD_TEXTS);
      await stage.expectOutcomes(requests, "acknowledged");
      await stage.expectStored(awkward, AWKWARD_TEXTS);
      await stage.expectRead(awkward, AWKWARD_TEXTS);
    },
  },
  {
    rule: "1.8",
    title: "Duplicate is success",
    async run(stage) {
      await stage.start();
      const requests = await stage.publishWithoutAcks(stage.plain, "a");
      await stage.reconnect();
      await stage.expectOutcomes(requests, "acknowledged");
    },
  },
  {
    rule: "1.8",
    title: "Forbidden is a failure, and is not retried",
    async run(stage) {
      const { client, plain, otherPlain } = stage;
      stage.token.roles = [`${ROLES.send}.${plain}`];
      await stage.start();
      await stage.expectOutcomes(client.publish(otherPlain, "a"), "Forbidden");
      const count = stage.copiesOf("a").length;
      await stage.reconnect();
      await stage.expectOutcomes(client.publish(plain, "b"), "acknowledged");
      assert.ok(stage.copiesOf("a").length === count, "it was sent again");
    },
  },
  {
    rule: "1.8",
    title: "AlreadyUsed is unknown",
    run: (stage) => expectOutcomeOfError(stage, "AlreadyUsed", "unknown"),
  },
  {
    rule: "1.8",
    title: "any other error is a failure",
    run: (stage) =>
      expectOutcomeOfError(stage, "PayloadMismatch", "PayloadMismatch"),
  },
  {
    rule: "1.8",
    title: "an error that the client does not know is a failure",
    async run(stage) {
      const requests = await publishRefused(stage, "FutureError");
      // The client need not keep the name.
      const [outcome] = await stage.client.outcomes(requests);
      const isFailure = outcome !== "acknowledged" && outcome !== "unknown";
      assert.ok(isFailure, `the publish is ${outcome}, but must fail`);
    },
  },
  ...["InternalServerError", "TooManyRequests"].map((name) => ({
    rule: "1.9",
    title: `publishes are sent again in order after ${name}`,
    async run(stage) {
      const { client, plain } = stage;
      await stage.start();
      stage.tap.loses = refuseInOrder(name, 2);
      const requests = await stage.publishUnanswered(plain, "a", "b", "c");
      requests.push(...client.publish(plain, "d"));
      await stage.expectOutcomes(requests, "acknowledged");
      expectOldAckIds(stage, ["a", "b", "c", "d"]);
      await stage.expectStored(plain, ["a", "b", "c", "d"]);
    },
  })),
  {
    rule: "1.9",
    title: "many requests are sent again in order",
    async run(stage) {
      await stage.start();
      await expectManyResentInOrder(stage, (lost) =>
        refuseUntilRetry(stage, lost),
      );
    },
  },
  {
    rule: "1.9",
    title: "a join is sent again too, with pauses",
    async run(stage) {
      await stage.start();
      const times = [];
      stage.tap.loses = (frame, socket) => {
        if (frame.type !== "joinGroup") return false;
        times.push(performance.now());
        if (times.at(-1) - times[0] > BACKOFF_MS_MIN) return false;
        if (times.length > ATTEMPTS_MAX) {
          stage.fail("the client does not pause");
        }
        socket.inject(refusalOf(frame, "InternalServerError"));
        return true;
      };
      await stage.ask("join", stage.plain);
    },
  },
  {
    rule: "1.10",
    title: "the number of unanswered requests is limited",
    async run(stage) {
      await stage.start();
      stage.lose("sendToGroup");
      const texts = numbered(IN_FLIGHT_MAX + 1);
      await stage.publishUnanswered(stage.plain, ...texts);
      const count = publishCountOf(stage.socket);
      assert.ok(count <= IN_FLIGHT_MAX, `${count} publishes are in flight`);
    },
  },
  {
    rule: "1.10",
    title: "the size of the unanswered requests is limited",
    async run(stage) {
      const bytesEach = 100_000;
      await stage.start();
      stage.lose("sendToGroup");
      await stage.publishUnanswered(stage.plain, ...numbered(45, bytesEach));
      const bytes = publishCountOf(stage.socket) * bytesEach;
      assert.ok(bytes <= BYTES_IN_FLIGHT_MAX, `${bytes} bytes are in flight`);
    },
  },
];

/** Starts the client, and refuses its publish with the error `name`. A retry gets no answer. Returns the requests. */
async function publishRefused(stage, name) {
  await stage.start();
  stage.lose("sendToGroup");
  const requests = await stage.publishUnanswered(stage.plain, "a");
  stage.socket.inject(refusalOf(stage.copiesOf("a")[0], name));
  return requests;
}

async function expectOutcomeOfError(stage, name, outcome) {
  const requests = await publishRefused(stage, name);
  await stage.expectOutcomes(requests, outcome);
}

/**
 * Plays a gateway that fails for a while: it refuses the first publish `times` times, and each later one until all
 * before it have passed.
 */
function refuseInOrder(name, times) {
  const refused = [];
  let failuresLeft = times;
  return (frame, socket) => {
    if (frame.type !== "sendToGroup") return false;
    if (!refused.includes(frame.data)) refused.push(frame.data);
    const isOldest = frame.data === refused[0];
    if (isOldest && failuresLeft === 0) {
      refused.shift();
      return false;
    }
    if (isOldest) failuresLeft--;
    socket.inject(refusalOf(frame, name));
    return true;
  };
}

/** Answers those of the `lost` texts that were sent with a temporary error, and any others until one is sent again. */
function refuseUntilRetry(stage, lost) {
  const refuse = (frame) =>
    stage.socket.inject(refusalOf(frame, "InternalServerError"));
  for (const frame of lost.flatMap((text) => stage.copiesOf(text))) {
    refuse(frame);
  }
  stage.tap.loses = (frame) => {
    if (frame.type !== "sendToGroup") return false;
    const isRetry = stage.copiesOf(frame.data).length > 1;
    if (isRetry) stage.tap.mend();
    else refuse(frame);
    return !isRetry;
  };
}

function expectOldAckIds(stage, texts) {
  for (const text of texts) {
    const ids = new Set(stage.copiesOf(text).map(({ ackId }) => ackId));
    assert.ok(ids.size === 1, `"${text}" was sent with the ids ${[...ids]}`);
  }
}

const RESUME = [
  {
    rule: "1.11",
    title: "the session is resumed after a cut, 1001, 1011 and 1013",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      const { codec } = stage.socket;
      for (const end of ["cut", 1001, 1011, 1013]) {
        const before = stage.socket;
        if (end === "cut") before.cut();
        else before.close(end);
        await stage.until("a resume", () => stage.socket !== before);
        assert.ok(stage.socket.isResume, "the next socket is no resume");
        assert.ok(stage.socket.codec === codec, "the subprotocol has changed");
        await stage.deliver(plain, `after ${end}`);
      }
      stage.expectOneSession();
    },
  },
  {
    rule: "1.11",
    title: "a resume keeps the client URL's other parameters",
    async run(stage) {
      const { plain, tap } = stage;
      stage.isHubInQuery = true;
      await stage.start({ joins: [plain] });
      tap.cut();
      const { query } = await stage.until("a resume", () =>
        tap.sockets.find(({ isResume }) => isResume),
      );
      assert.ok(query.has("hub"), "the resume URL has no hub");
      await stage.deliver(plain, "a");
    },
  },
  {
    rule: "1.11",
    title: "the resume URL does not grow",
    async run(stage) {
      const { plain, tap } = stage;
      await stage.start({ joins: [plain] });
      const refusals = [undefined, "reset", 503];
      tap.onHandshake = ({ url }) => {
        stage.guard(() => expectEachParameterOnce(url));
        return refusals.shift();
      };
      for (const text of ["a", "b", "c"]) {
        tap.cut();
        await stage.deliver(plain, text);
      }
    },
  },
  {
    rule: "1.12",
    title: "unanswered requests are sent again before new ones",
    async run(stage) {
      const { client, plain } = stage;
      await stage.start();
      // The gateway executes "a", and never gets the others.
      stage.tap.loses = ({ type, data }) =>
        type === "ack" || (type === "sendToGroup" && data !== "a");
      const requests = await stage.publishUnanswered(plain, "a", "b", "c");
      stage.goOffline();
      requests.push(...client.publish(plain, "d"));
      await stage.reconnect();
      await stage.expectOutcomes(requests, "acknowledged");
      expectOldAckIds(stage, ["a", "b", "c", "d"]);
      await stage.expectStored(plain, ["a", "b", "c", "d"]);
    },
  },
  {
    rule: "1.12",
    title: "many requests are sent again in order",
    async run(stage) {
      await stage.start();
      await expectManyResentInOrder(stage, () => stage.reconnect());
    },
  },
  {
    rule: "1.13",
    title: "a resume is tried again, with pauses",
    async run(stage) {
      const { plain, tap } = stage;
      await stage.start({ joins: [plain] });
      const refusals = ["reset", 503, 502, 429, 404];
      tap.onHandshake = () => refusals.shift();
      tap.cut();
      await stage.deliver(plain, "a");
      stage.expectOneSession();
      const ms = stage.socket.startedAt - tap.sockets[1].startedAt;
      assert.ok(ms > BACKOFF_MS_MIN, `six attempts took only ${ms | 0} ms`);
    },
  },
  {
    rule: "1.13",
    title: "a new session is tried again",
    async run(stage) {
      await stage.start();
      await stage.loseSession();
      const refusals = ["reset", 503, 502];
      await stage.untilNewSession({
        onHandshake: ({ isResume }) =>
          isResume ? undefined : refusals.shift(),
      });
    },
  },
  {
    rule: "1.13",
    title: "a 400, 401 or 403 that is not the gateway's is tried again",
    async run(stage) {
      const { tap } = stage;
      await stage.start();
      await stage.loseSession();
      const statuses = [403, 401, 400];
      const resumeRefusals = [403];
      const openRefusals = [...statuses];
      tap.onHandshake = ({ isResume }) =>
        (isResume ? resumeRefusals : openRefusals).shift();
      for (const status of statuses) {
        const isRefused = (one) => !one.isResume && one.status === status;
        await stage.until(
          `another attempt after a ${status} without x-ms-error-code`,
          () => tap.sockets.slice(0, -1).some(isRefused),
        );
      }
      await stage.until("a new session", () => stage.sessions.length > 1);
    },
  },
  {
    rule: "1.13",
    title: "a handshake that hangs is given up",
    async run(stage) {
      const { plain, tap } = stage;
      await stage.start({ joins: [plain], ...IMPATIENT });
      const refusals = ["hang"];
      tap.onHandshake = () => refusals.shift();
      tap.cut();
      await stage.deliver(plain, "a");
      stage.expectOneSession();
    },
  },
  {
    rule: "1.14",
    title: "a silent socket gets a ping, and is replaced",
    async run(stage) {
      const { plain, tap } = stage;
      await stage.start({ joins: [plain], ...IMPATIENT });
      const { socket } = stage;
      stage.note("the socket goes silent");
      socket.isSilent = true;
      await stage.send(plain, "a");
      await stage.until("a ping", () => tap.frames("ping").length > 0);
      await stage.until("a resume", () => stage.socket !== socket);
      await stage.expectRead(plain, ["a"]);
    },
  },
];

/** This reads the URL's text, because a client may have appended a second `?`. */
function expectEachParameterOnce(url) {
  const names = new Set();
  for (const [, name] of url.matchAll(/[?&](\w+)=/g)) {
    assert.ok(
      !names.has(name),
      `the resume URL has ${name} more than once. Build each from the client URL, not from the last attempt's`,
    );
    names.add(name);
  }
}

const END = [
  {
    rule: "1.15",
    title: "a publish of a lost session is not sent in the next",
    async run(stage) {
      const { client, plain } = stage;
      await stage.start();
      const requests = await stage.publishWithoutAcks(plain, "a");
      await stage.loseSession();
      await stage.untilNewSession();
      // Only a client of level 2 gets a tombstone, which shows the outcome.
      const allowed = ["unknown"];
      if (stage.tap.frames("ended").length > 0) allowed.push("acknowledged");
      await stage.expectOutcomes(requests, ...allowed);
      await stage.expectOutcomes(client.publish(plain, "b"), "acknowledged");
      await stage.expectStored(plain, ["a", "b"]);
    },
  },
  {
    rule: "1.15",
    title: "sequence ids start again in a new session",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      await stage.deliver(plain, "a");
      await stage.loseSession();
      await stage.untilNewSession();
      await stage.untilGap(plain);
      await stage.send(plain, "b");
      await stage.expectRead(plain, ["a", GAP, "b"]);
    },
  },
  {
    rule: "1.16",
    title: "a new session joins the groups first, and reports their gaps",
    async run(stage) {
      const { client, plain, otherPlain } = stage;
      stage.token.groups = [otherPlain];
      await stage.start({ joins: [plain] });
      await stage.deliver(otherPlain, "a");
      await stage.loseSession();
      await stage.untilNewSession();
      await client.outcomes(client.publish(stage.kept, "b"));
      expectJoinsFirst(stage, [plain]);
      await stage.untilGap(plain);
      await stage.untilGap(otherPlain);
      await stage.expectRead(plain, [GAP]);
      await stage.expectRead(otherPlain, ["a", GAP]);
    },
  },
  {
    rule: "1.16",
    title: "a gap is reported only once the session is in the group",
    async run(stage) {
      const { client, plain } = stage;
      await stage.start({ joins: [plain] });
      await stage.loseSession();
      await stage.untilNewSession({
        loses: ({ type }) => type === "joinGroup",
      });
      await stage.until(
        "a joinGroup",
        () => stage.socket.frames("joinGroup")[0],
      );
      await stage.allowTime();
      assert.ok(
        client.read(plain).length === 0,
        "the gap came before the join",
      );
      await stage.reconnect();
      await stage.expectRead(plain, [GAP]);
    },
  },
  {
    rule: "1.17",
    title: "a client that stays online after 1000 asks for a new URL",
    async run(stage) {
      const { plain } = stage;
      await stage.start({ joins: [plain] });
      await Promise.all([stage.untilNewSession(), stage.endSession()]);
      expectNewUrl(stage);
      await stage.expectRead(plain, [GAP]);
    },
  },
  {
    rule: "1.18",
    title: "a socket that is given up is not closed with 1000",
    async run(stage) {
      await stage.start(IMPATIENT);
      const { socket } = stage;
      stage.lose("pong");
      await stage.until("a resume after a lost pong", () => {
        return stage.socket !== socket || socket.closeCodes.up;
      });
      assert.ok(socket.closeCodes.up !== 1000, "it has closed with 1000");
    },
  },
  {
    rule: "1.18",
    title: "a client that stops closes with 1000",
    needs: (features) =>
      features.includes("endSession") || !features.includes("store"),
    async run(stage) {
      await stage.start();
      const { socket } = stage;
      await stage.client.stop({ endSession: true });
      await stage.until("the socket's end", () => !socket.isOpen);
      const code = socket.closeCodes.up ?? "no close frame";
      assert.ok(code === 1000, `the socket has ended with ${code}`);
    },
  },
];

export const LEVEL_1 = [...CONNECT, ...READ, ...SEND, ...RESUME, ...END];
