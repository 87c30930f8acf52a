/** The judge, on histories that are made by hand. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { countInterruptions } from "./judge/interruptions.js";
import { judge } from "./judge/judge.js";

const FEATURES = [
  "streams",
  "queue",
  "tombstones",
  "history",
  "tokenHistory",
  "restartHistory",
];

const CUT = { event: "cut" };
const LOSS = { event: "sessionEnd" };
const LOSS_OF_A = { ...LOSS, connectionId: "a" };
const STOP = { event: "stop" };
const START = { event: "start" };
const SETTLED = { event: "settled" };
const RIGHTS = { event: "rights", group: "g" };
const GAP = { event: "gap", reader: "r" };
const READY = { event: "ready", reader: "r" };
const JOIN = { event: "join", reader: "r" };
const ANSWER = { event: "answer", reader: "r" };
const END = { event: "end", reader: "r" };
const LEFT = { event: "left", reader: "r" };
const HANDLE = { event: "open", reader: "h", group: "g", isHandle: true };
const HANDLE_GAP = { event: "gap", reader: "h" };
const HANDLE_END = { event: "end", reader: "h" };
const PART = { stream: "s" };
const IN_TRANSACTION = { transaction: "t" };

const send = (id, fields) => ({ event: "send", id, group: "g", ...fields });
const logged = (id) => ({ event: "logged", id });
const got = (id) => ({ event: "message", reader: "r", id });
const sent = (id, fields) => [send(id, fields), logged(id)];
const read = (id, fields) => [sent(id, fields), got(id)];
const equal = (id, count) => Array(count).fill(sent(id, IN_TRANSACTION));
const session = (connectionId) => ({ event: "session", connectionId });
const job = (id) => ({ event: "job", id });
const completed = (id) => ({ event: "completed", id });

/** A request is named after its first message. */
function asked(kind, ids, fields) {
  const [request] = ids;
  const stream = kind === "stream" ? "s" : undefined;
  const sends = ids.map((id) => send(id, { request, stream }));
  return [{ event: "request", request, kind, ...fields }, sends];
}
const publish = (id) => asked("publish", [id]);
const INVALID = {
  event: "request",
  request: 0,
  kind: "publish",
  isInvalid: true,
};
const ends = (request, outcome) => ({ event: "outcome", request, outcome });
const acked = (request) => ends(request, "acknowledged");

/** The reader `r` of the group `g` gets `first`, by default the messages 1 and 2. Then `events` happen. */
function historyOf(events, options = {}) {
  const { group, reader, lacks, first = [READY, read(1), read(2)] } = options;
  return [
    { event: "client", features: FEATURES.filter((one) => one !== lacks) },
    { event: "group", group: "g", historyMax: 3, ...group },
    { event: "group", group: "other", historyMax: 3, inToken: true },
    { event: "open", reader: "r", group: "g", ...reader },
    first,
    events,
    SETTLED,
  ].flat(Infinity);
}

const STRICT = { reader: { isStrict: true } };
const PLAIN = { group: { historyMax: 0 } };
const IN_TOKEN = { group: { inToken: true } };
const REWOUND = { reader: { isStrict: true, rewind: true }, first: [] };

/** By name: the only violation, the events, and the options of `historyOf`. */
const REJECTED = {
  "a repeat": [/has 2 twice/, [got(2)]],
  "a swap": [/has 3 too late/, [LOSS, sent(3), read(4), GAP, got(3)], PLAIN],
  "a silent loss": [/missed 3/, [LOSS, sent(3), read(4)]],
  "a silent loss of a partial send": [
    /missed 3/,
    [LOSS, sent(3, { partial: true }), read(4)],
  ],
  "a silent loss of a stream's part": [
    /missed 4/,
    [read(3, PART), LOSS, sent(4, PART), read(5, PART)],
  ],
  "one of equal messages too few": [
    /missed 3/,
    [equal(3, 3), got(3), LOSS, got(3), read(4)],
  ],
  "one of equal messages too many": [
    /has 3 twice/,
    [equal(3, 2), got(3), LOSS, got(3), got(3)],
  ],
  "a hole in a rewind": [
    /missed 2/,
    [sent(1), sent(2), sent(3), READY, got(1), got(3)],
    REWOUND,
  ],
  "a hole in what a token brings back after a leave": [
    /missed 4/,
    [END, LEFT, read(3), sent(4), read(5)],
    STRICT,
  ],
  "a hole after a handle has closed beside the group's reader": [
    /missed 3/,
    [HANDLE, HANDLE_END, sent(3), read(4)],
    STRICT,
  ],
  "a hole after a refused leave and a handle's close": [
    /missed 4/,
    [END, LEFT, HANDLE, HANDLE_END, read(2), read(3), sent(4), read(5)],
    { ...STRICT, first: [READY, read(1)] },
  ],
  "a hole after a message for a closed handle has reached the group's reader": [
    /missed 4/,
    [END, LEFT, HANDLE, sent(3), HANDLE_END, sent(4), READY, got(3), read(5)],
    STRICT,
  ],
  "a hole after a join that follows a leave": [
    /missed 4/,
    [END, read(3), READY, sent(4), read(5)],
    STRICT,
  ],
  "a gap that precedes the loss": [
    /missed 3/,
    [LOSS, GAP, sent(3), read(4)],
    PLAIN,
  ],
  "a strict reader's gap after its next message": [
    /missed 3/,
    [LOSS, sent(3), read(4), GAP],
    { ...PLAIN, ...STRICT },
  ],
  "a gap after the next message of a token's group": [
    /missed 3/,
    [LOSS, sent(3), read(4), GAP],
    { group: { historyMax: 0, inToken: true } },
  ],
  "a message that was never stored": [/nobody else/, [send(3), got(3)]],
  "a message of another group": [
    /another group/,
    [read(3, { group: "other" })],
  ],
  "a message that was stored twice": [/published twice/, [read(3), logged(3)]],
  "an echo": [/noEcho/, [LOSS, read(3, { noEcho: true })]],

  "a gap in one session": [/without a cause/, [CUT, GAP], PLAIN],
  "a gap long after that of a handle": [
    /r was told of a gap without a cause/,
    [{ ...HANDLE, rewind: true }, HANDLE_GAP, SETTLED, GAP],
  ],
  "a gap of a handle that only its group's gap would excuse": [
    /h was told of a gap without a cause/,
    [HANDLE, HANDLE_GAP, GAP],
  ],
  "a gap of a token's handle that was opened after the loss": [
    /h was told of a gap without a cause/,
    [LOSS, HANDLE, HANDLE_GAP, read(3)],
    IN_TOKEN,
  ],
  "a gap after a restart in one session": [
    /without a cause/,
    [STOP, START, GAP],
    { lacks: "restartHistory" },
  ],
  "a gap after a change of another group's rights": [
    /without a cause/,
    [{ event: "rights", group: "other" }, GAP],
    PLAIN,
  ],
  "a gap after a revocation without a leave": [
    /without a cause/,
    [{ event: "revocation" }, GAP],
    PLAIN,
  ],
  "a gap long after a leave and a revocation": [
    /without a cause/,
    [END, LEFT, JOIN, ANSWER, READY, { event: "revocation" }, SETTLED, GAP],
  ],
  "a gap for a join that was answered before the loss": [
    /without a cause/,
    [END, LEFT, JOIN, ANSWER, READY, LOSS, GAP],
  ],
  "a gap for a join in the session after the loss": [
    /without a cause/,
    [END, LEFT, LOSS_OF_A, session("b"), JOIN, GAP, ANSWER, READY],
  ],
  "a gap for an unanswered join in one session": [
    /without a cause/,
    [END, LEFT, JOIN, CUT, GAP, ANSWER, READY],
  ],
  "a gap that history could fill": [
    /without a cause/,
    [LOSS, sent(3), GAP, read(4)],
  ],
  "a gap because the last message has aged out": [
    /without a cause/,
    [LOSS, sent(3), sent(4), sent(5), GAP, read(6)],
  ],
  "a gap before the first message": [
    /without a cause/,
    [LOSS, sent(1), GAP, read(2)],
    { ...IN_TOKEN, first: [READY] },
  ],
  "a gap inside a stream that history has": [
    /without a cause/,
    [read(3, PART), LOSS, [4, 5, 6, 7].map((id) => sent(id, PART)), GAP],
  ],
  "a gap long after a lost session": [
    /without a cause/,
    [LOSS, read(3), SETTLED, GAP],
    PLAIN,
  ],
  "a gap after a partial send that was passed": [
    /without a cause/,
    [read(3, { partial: true }), read(4), LOSS, GAP],
  ],
  "a gap for the sake of the token's other group": [
    /without a cause/,
    [LOSS, sent(3, { group: "other", partial: true }), GAP],
    IN_TOKEN,
  ],

  "a lost publish": [
    /acknowledged, and the hub has none/,
    [publish(3), acked(3)],
  ],
  "a refused publish that was stored": [
    /Forbidden, and the hub has all/,
    [RIGHTS, publish(3), logged(3), ends(3, "Forbidden")],
  ],
  "a refusal without a cause": [
    /Forbidden without a cause/,
    [publish(3), ends(3, "Forbidden")],
  ],
  "a failure at a stop of a publish that was stored": [
    /Stopped, and the hub has all/,
    [publish(3), STOP, ends(3, "Stopped"), logged(3)],
  ],
  "such a failure without a stop": [
    /Stopped without a cause/,
    [STOP, START, publish(3), ends(3, "Stopped")],
  ],
  "an unknown outcome despite a tombstone": [
    /unknown without a cause/,
    [publish(3), LOSS, ends(3, "unknown")],
  ],
  "publishes out of order": [
    /4 has overtaken/,
    [publish(3), publish(4), logged(4), logged(3), acked(3), acked(4)],
  ],
  "a queued message that a restart has lost": [
    /queued, and the hub has none/,
    [publish(3), ends(3, "queued"), STOP, START],
  ],
  "half a transaction": [
    /unanswered, and the hub has the beginning/,
    [asked("transaction", [3, 4]), logged(3)],
  ],
  "a stream with a hole": [
    /has some of it/,
    [asked("stream", [3, 4, 5]), logged(4), LOSS, ends(3, "unknown")],
  ],
  "a stream that fails without a cause": [
    /unknown without a cause/,
    [asked("stream", [3, 4]), CUT, ends(3, "unknown")],
  ],
  "an acknowledged invalid publish": [
    /acknowledged without a cause/,
    [INVALID, acked(0)],
  ],
  "a valid publish that fails with an invalid one": [
    /of 3 is BadRequest without/,
    [INVALID, publish(3), ends(0, "BadRequest"), ends(3, "BadRequest")],
  ],

  "a session that the client has lost itself": [
    /session a was lost/,
    [session("a"), CUT, session("b")],
  ],
  "two new sessions for one loss": [
    /session b was lost/,
    [session("a"), LOSS_OF_A, session("b"), session("c")],
  ],
  "a job after its completion": [
    /after its completion/,
    [job(1), completed(1), job(1)],
  ],
  "a job out of order": [/job 2 has begun out of order/, [job(2)]],
};

const ACCEPTED = {
  "a filled gap": [[LOSS, sent(3), sent(4), got(3), got(4)]],
  "equal messages around a loss": [
    [equal(3, 3), got(3), LOSS, got(3), got(3), read(4)],
  ],
  "a gap without history": [[LOSS, sent(3), GAP, read(4)], PLAIN],
  "a gap in a group whose join was unanswered at the loss": [
    [JOIN, read(1), LOSS, sent(2), GAP, ANSWER, READY, read(3)],
    { first: [] },
  ],
  "a gap for a join that was sent before the client knew of the loss": [
    [END, LEFT, LOSS_OF_A, JOIN, session("b"), GAP, ANSWER, READY, read(3)],
  ],
  "a gap of a handle whose join was unanswered at the loss": [
    [END, LEFT, HANDLE, sent(3), LOSS, HANDLE_GAP],
  ],
  "a gap of a token's handle that had no place at the loss": [
    [HANDLE, LOSS, HANDLE_GAP, read(3)],
    IN_TOKEN,
  ],
  "a gap beyond history": [
    [LOSS, [3, 4, 5, 6].map((id) => sent(id)), GAP, read(7)],
  ],
  "a gap in a stream that history has dropped": [
    [
      read(3, PART),
      read(4),
      read(5),
      read(6),
      LOSS,
      sent(7, PART),
      GAP,
      read(8),
    ],
  ],
  "a gap after a partial send": [
    [LOSS, sent(3, { partial: true }), GAP, read(4)],
  ],
  "a gap after a change of rights": [[RIGHTS, sent(3), GAP, read(4)], STRICT],
  "a gap that the client can't fill in a token's group": [
    [LOSS, sent(3), GAP, read(4)],
    { ...IN_TOKEN, lacks: "tokenHistory" },
  ],
  "a gap that the client can't fill after a restart": [
    [STOP, LOSS, sent(3), START, GAP, read(4)],
    { lacks: "restartHistory" },
  ],
  "a rewind that begins inside equal messages": [
    [equal(1, 3), sent(2), READY, got(1), got(2)],
    REWOUND,
  ],
  "no echo, and no expired message": [
    [sent(3, { noEcho: true }), sent(4, { optional: true }), read(5)],
  ],
  "no parts in a client that skips streams": [
    [sent(3, PART), read(4)],
    { lacks: "streams" },
  ],
  "a gap before a join that follows another reader's leave": [
    [
      { event: "open", reader: "old", group: "g" },
      { ...END, reader: "old" },
      GAP,
      READY,
    ],
    { first: [] },
  ],
  "nothing between a leave and a join": [[END, sent(3), READY, read(4)]],
  "nothing between a message that was under way at a leave, and a join": [
    [END, read(3), sent(4), READY, read(5)],
    STRICT,
  ],
  "nothing after a message that a leave's ack has overtaken": [
    [END, sent(3), LEFT, got(3), sent(4), read(5)],
    STRICT,
  ],
  "the last ones of equal messages, if a token undoes a leave": [
    [END, LEFT, equal(3, 3), got(3), read(4)],
    STRICT,
  ],
  "an invalid publish that fails alone": [
    [INVALID, publish(3), ends(0, "BadRequest"), logged(3), acked(3)],
  ],
  "unknown outcomes without a tombstone": [
    [
      publish(3),
      publish(4),
      logged(3),
      { event: "tombstoneLost" },
      LOSS,
      ends(3, "unknown"),
      ends(4, "unknown"),
    ],
  ],
  "an unknown outcome in a client that reads no tombstone": [
    [publish(3), LOSS, ends(3, "unknown")],
    { lacks: "tombstones" },
  ],
  "failures at a stop of publishes that were never sent": [
    [publish(3), publish(4), STOP, ends(3, "Stopped"), ends(4, "BadRequest")],
  ],
  "a publish of a killed process": [[publish(3), publish(4), STOP, logged(3)]],
  "the beginning of a failed stream": [
    [
      asked("stream", [3, 4, 5]),
      logged(3),
      LOSS,
      logged(5),
      ends(3, "unknown"),
    ],
  ],
  "a job that begins again": [[job(1), job(1), completed(1), job(2)]],
};

for (const [name, [expected, ...history]] of Object.entries(REJECTED)) {
  test(`the judge rejects ${name}`, () => {
    const violations = judge(historyOf(...history));
    assert.equal(violations.length, 1, violations.join("\n"));
    assert.match(violations[0], expected);
  });
}

for (const [name, history] of Object.entries(ACCEPTED)) {
  test(`the judge accepts ${name}`, () => {
    assert.deepEqual(judge(historyOf(...history)), []);
  });
}

test("only a fault between a reader's first and last part is an interruption", () => {
  const events = historyOf([
    [equal(3, 2), CUT, got(3), CUT, LOSS, got(3), CUT],
    [read(4, PART), LOSS, read(5, PART), CUT],
  ]);
  assert.equal(countInterruptions(events, "cut", "transaction"), 1);
  assert.equal(countInterruptions(events, "cut", "stream"), 0);
  assert.equal(countInterruptions(events, "sessionEnd", "stream"), 1);
});
