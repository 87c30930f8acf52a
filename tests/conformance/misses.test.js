/** The judge of the mixes, with short lists of events. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { countNeedlessGaps, silentMisses } from "./judge/misses.js";

/** By the events, the ids of the silent misses. */
const CASES = {
  "send 1, message 1, send 2, message 2": [],
  "send 1, send 2, message 1, message 1, message 2": [],
  "send 1, send 2, gap, message 2": [],
  "send 1, gap": [],
  "send 1": [1],
  "send 1, send 2, message 2": [1],
  "send 1, send 2, message 2, message 1": [1],
  "send 1, send 2, message 2, gap": [1],
  "gap, send 1, send 2, message 2": [1],
  "exit, gap, send 1": [],
  "gap, exit, send 1": [1],
  "exit, gap, send 1, message 1, send 2": [2],
};

function eventsOf(text) {
  return text.split(", ").map((words) => {
    const [event, id] = words.split(" ");
    return { event, id: Number(id) };
  });
}

for (const [text, expected] of Object.entries(CASES)) {
  test(`${text} has the silent misses [${expected}]`, () => {
    const ids = silentMisses(eventsOf(text)).map(({ id }) => id);
    assert.deepEqual(ids, expected);
  });
}

/** By the events, the number of needless gaps. */
const NEEDLESS = {
  "send 1, message 1, send 2, message 2": 0,
  "send 1, send 2, gap, message 2": 0,
  "send 1, gap, message 1": 1,
  "send 1, message 1, gap, gap, message 1, send 2, message 2": 2,
  "send 1, send 2, gap, message 2, send 3, message 3": 0,
};

for (const [text, expected] of Object.entries(NEEDLESS)) {
  test(`${text} has ${expected} needless gaps`, () => {
    assert.equal(countNeedlessGaps(eventsOf(text)), expected);
  });
}
