/** Anyone can publish to a room's group, so the chat must ignore payloads that are not its own. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { importModule } from "../support/bundle.js";

const {
  parsePayload,
  NAME_CHARACTERS_MAX,
  RECEIPT_IDS_MAX,
  TEXT_CHARACTERS_MAX,
} = await importModule("chat/payload.ts");

const say = { id: "1", from: "ann", text: "x".repeat(TEXT_CHARACTERS_MAX) };
const receipt = {
  by: "x".repeat(NAME_CHARACTERS_MAX),
  ids: Array(RECEIPT_IDS_MAX).fill("1"),
};

test("chat payloads are parsed, up to their size limits", () => {
  assert.deepEqual(parsePayload({ say, more: 1 }), { say });
  assert.deepEqual(parsePayload({ receipt }), { receipt });
});

test("other payloads are ignored", () => {
  const foreign = [
    undefined,
    null,
    1,
    "say",
    [],
    {},
    { say: null },
    { say: 1 },
    { receipt: null },
    { receipt: { by: "ann" } },
  ];
  foreign.push(
    { say: { ...say, from: 1 } },
    { say: { ...say, text: `${say.text}x` } },
  );
  foreign.push(
    { receipt: { ...receipt, by: `${receipt.by}x` } },
    { receipt: { ...receipt, ids: [...receipt.ids, "1"] } },
  );
  foreign.push(
    { receipt: { ...receipt, ids: [1] } },
    { receipt: { ...receipt, ids: "1" } },
  );
  for (const content of foreign)
    assert.equal(parsePayload(content), undefined, JSON.stringify(content));
});
