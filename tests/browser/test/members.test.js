/** A watcher's list of members must not depend on the order in which presence messages arrive. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { importModule } from "../support/bundle.js";

const { MemberList } = await importModule(
  "../../clients/typescript/src/groups/presence.ts",
);

function permutations(items) {
  if (items.length <= 1) return [items];
  return items.flatMap((item, at) =>
    permutations(items.toSpliced(at, 1)).map((rest) => [item, ...rest]),
  );
}

test("every order of the same presence messages gives the same members", () => {
  const member = (userId, connectionId = userId) => ({ connectionId, userId });
  const messages = [
    { event: "joined", at: 1, ...member("gone before the list") },
    { event: "present", at: 2, members: [member("Ada"), member("Ken")] },
    { event: "left", at: 3, ...member("Ken") },
    { event: "joined", at: 4, ...member("Ada", "second tab") },
    { event: "joined", at: 5, ...member("Grace") },
    { event: "left", at: 6, ...member("Ada", "second tab") },
  ];
  for (const order of permutations(messages)) {
    const members = new MemberList();
    for (const message of order) members.apply(message);
    assert.deepEqual(
      members.members.map(({ userId }) => userId).sort(),
      ["Ada", "Grace"],
      JSON.stringify(order),
    );
  }
});
