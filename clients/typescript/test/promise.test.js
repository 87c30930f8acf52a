/** The judge of the random test, on histories that are made by hand. */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { judge } from "./random/promise.js";
import { temporaryDirectory } from "./support/scene.js";

const LOSS = { event: "sessionEnd" };
const SETTLED = { event: "settled" };
const GAP = { event: "gap", reader: "r" };
const READY = { event: "ready", reader: "r" };
const END = { event: "end", reader: "r" };

const sent = (id, fields) => [
  { event: "send", id, group: "g", ...fields },
  { event: "logged", id },
];
const got = (id) => ({ event: "message", reader: "r", id });
const read = (id, fields) => [...sent(id, fields), got(id)];

/** The reader `r` of the group `g` gets the messages 1 and 2. Then `events` happen. */
function historyOf(events, { group, reader } = {}) {
  return [
    { event: "group", group: "g", historyMax: 3, ...group },
    { event: "group", group: "other", historyMax: 3, inToken: true },
    { event: "open", reader: "r", group: "g", ...reader },
    READY,
    read(1),
    read(2),
    events,
    SETTLED,
  ].flat(2);
}

const HANDLE = { reader: { handle: true } };
const PLAIN = { group: { historyMax: 0 } };
const IN_TOKEN = { group: { inToken: true } };
const PARTIAL_ELSEWHERE = sent(3, { group: "other", partial: true });

/** By name: the only violation, the events, and the options of `historyOf`. */
const REJECTED = {
  "a repeat": [/has 2 twice/, [got(2)]],
  "a swap": [/has 3 too late/, [LOSS, sent(3), read(4), GAP, got(3)], PLAIN],
  "a silent loss": [/missed 3/, [LOSS, sent(3), read(4)]],
  "a silent loss of a partial send": [
    /missed 3/,
    [LOSS, sent(3, { partial: true }), read(4)],
  ],
  "a gap that precedes the loss": [
    /missed 3/,
    [LOSS, GAP, sent(3), read(4)],
    PLAIN,
  ],
  "a handle's gap after its next message": [
    /missed 3/,
    [LOSS, sent(3), read(4), GAP],
    { ...PLAIN, ...HANDLE },
  ],
  "a message that was never stored": [/nobody else/, [sent(3)[0], got(3)]],
  "a message that was stored twice": [/published twice/, [read(3), sent(3)[1]]],
  "an echo": [/noEcho/, [LOSS, read(3, { noEcho: true })]],
  "a gap in one session": [/without a cause/, [GAP], PLAIN],
  "a gap after a revocation that changes no right": [
    /without a cause/,
    [{ event: "rights" }, GAP],
    PLAIN,
  ],
  "a gap after a change of another group's rights": [
    /without a cause/,
    [{ event: "rights", group: "other" }, GAP],
    PLAIN,
  ],
  "a gap that history could fill": [
    /without a cause/,
    [LOSS, sent(3), sent(4), GAP, read(5)],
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
  "a gap for another group's sake": [
    /without a cause/,
    [LOSS, PARTIAL_ELSEWHERE, GAP],
  ],
};

const ACCEPTED = {
  "a filled gap": [[LOSS, sent(3), sent(4), got(3), got(4)]],
  "a gap without history": [[LOSS, sent(3), GAP, read(4)], PLAIN],
  "a gap beyond history": [[LOSS, sent(3), sent(4), sent(5), GAP, read(6)]],
  "a gap after a partial send": [
    [LOSS, sent(3, { partial: true }), GAP, read(4)],
  ],
  "a gap that the token's groups share": [
    [LOSS, PARTIAL_ELSEWHERE, GAP],
    IN_TOKEN,
  ],
  "a gap after a change of rights": [
    [{ event: "rights", group: "g" }, sent(3), GAP, read(4)],
    HANDLE,
  ],
  "no echo, and no expired message": [
    [sent(3, { noEcho: true }), sent(4, { optional: true }), read(5)],
  ],
  "nothing between a leave and a join": [[END, sent(3), READY, read(4)]],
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

test("the judge's command reads a file of events", async (t) => {
  const file = path.join(await temporaryDirectory(t), "events.jsonl");
  const script = fileURLToPath(new URL("random/judge.js", import.meta.url));
  async function run(events) {
    const lines = historyOf(events).map((one) => `${JSON.stringify(one)}\n`);
    await writeFile(file, lines.join(""));
    const { status, stdout } = spawnSync(process.execPath, [script, file]);
    return [status, String(stdout)];
  }
  assert.deepEqual(await run([read(3)]), [0, ""]);
  assert.deepEqual(await run([got(2)]), [1, "r has 2 twice\n"]);
});
