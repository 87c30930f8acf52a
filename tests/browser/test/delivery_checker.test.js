/**
 * The lab's delivery checker detects each kind of error. Otherwise its zeros would prove nothing.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { bundle } from "../support/bundle.js";

const code = await bundle("lab/delivery_checker.ts");
const { DeliveryChecker, parseChecker } = await import(
  `data:text/javascript;base64,${Buffer.from(code).toString("base64")}`
);

const NOTICE = "notice";

/** Returns a checker's counts after it has received these numbers from one publisher, which starts at 1. */
function check(numbers) {
  const checker = new DeliveryChecker();
  checker.expectAfter("p", 0);
  for (const number of numbers) {
    if (number === NOTICE) checker.notify();
    else checker.record("p", number);
  }
  const { delivered, duplicated, outOfOrder, missed, lost } = checker;
  return { delivered, duplicated, outOfOrder, missed, lost };
}

const spotless = { duplicated: 0, outOfOrder: 0, missed: 0, lost: 0 };

test("numbers in order produce no errors", () => {
  assert.deepEqual(check([1, 2, 3]), { ...spotless, delivered: 3 });
});

test("a skipped number counts as lost at once", () => {
  assert.deepEqual(check([1, 4]), { ...spotless, delivered: 2, lost: 2 });
  assert.deepEqual(
    check([2]),
    { ...spotless, delivered: 1, lost: 1 },
    "the first one counts too",
  );
});

test("a notice covers only the numbers that are skipped right after it", () => {
  assert.deepEqual(check([2, NOTICE, 5, 9]), {
    ...spotless,
    delivered: 3,
    missed: 2,
    lost: 4,
  });
  assert.deepEqual(check([1, NOTICE, 2, 4]), {
    ...spotless,
    delivered: 3,
    lost: 1,
  });
  assert.deepEqual(check([1, NOTICE, 3, 2]), {
    ...spotless,
    delivered: 3,
    outOfOrder: 1,
  });
});

test("a number that comes late is out of order, not lost", () => {
  assert.deepEqual(check([1, 3, 2]), {
    ...spotless,
    delivered: 3,
    outOfOrder: 1,
  });
});

test("a number that comes twice is a duplicate, the latest one as well", () => {
  assert.deepEqual(check([1, 2, 1, 2]), {
    ...spotless,
    delivered: 2,
    duplicated: 2,
  });
});

test("publishers are checked separately, from the first number that a late subscriber sees", () => {
  const checker = new DeliveryChecker();
  for (const [publisher, number] of [
    ["p", 7],
    ["q", 1],
    ["p", 8],
    ["q", 3],
  ])
    checker.record(publisher, number);
  assert.deepEqual(
    [checker.delivered, checker.lost, checker.duplicated],
    [4, 1, 0],
  );
  const next = new DeliveryChecker(JSON.parse(JSON.stringify(checker.state)));
  next.record("q", 2);
  next.record("p", 8);
  assert.deepEqual(
    [next.lost, next.outOfOrder, next.duplicated],
    [0, 1, 1],
    "a stored checker goes on",
  );
});

test("an unacknowledged message never counts as lost", () => {
  const checker = new DeliveryChecker();
  checker.expectAfter("p", 0);
  checker.record("p", 1);
  checker.markOptional("p", 2);
  for (const number of [4, 5]) checker.record("p", number);
  checker.markOptional("p", 3);
  checker.markOptional("p", 5);
  assert.deepEqual([checker.lost, checker.missed], [0, 0]);
  assert.equal(checker.record("p", 3), "late");
  assert.equal(checker.record("p", 5), "duplicate", "it had come before");
});

test("the last messages of a publisher that has left can be counted", () => {
  const checker = new DeliveryChecker();
  checker.record("gone", 1);
  checker.skipTo("gone", 3);
  checker.notify();
  checker.skipTo("gone", 6);
  checker.skipTo("gone", 4);
  assert.deepEqual([checker.lost, checker.missed], [2, 3]);
});

test("a wide gap is counted at once, and numbers too far ahead are ignored", () => {
  const checker = new DeliveryChecker();
  checker.record("p", 1);
  assert.equal(checker.record("p", 1_000_001), "ahead");
  assert.equal(checker.lost, 999_999);
  assert.equal(checker.record("p", 2_000_002), "ignored");
  assert.equal(checker.record("p", 500_000), "late");
  assert.equal(checker.lost, 999_998);
  assert.equal(
    checker.record("__proto__", 1),
    "next",
    "any name is a publisher",
  );
  assert.ok(!checker.isTracking("constructor"));
});

test("invalid stored state is not restored as a checker", () => {
  for (const text of [
    "",
    "null",
    "{}",
    '{"publishers":{}}',
    '{"publishers":[["p",{}]]}',
  ])
    assert.equal(parseChecker(text), undefined);
  assert.equal(
    parseChecker(JSON.stringify(new DeliveryChecker().state)).delivered,
    0,
  );
});
