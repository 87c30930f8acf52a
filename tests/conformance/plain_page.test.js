/** The code of the tutorial "Plain WebSocket without an SDK" passes level 1. `ONCEWIRE_SEED` selects other random faults. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { repositoryFile } from "../tools/js/processes.js";
import { runKit } from "./commands.js";

const ADAPTER = repositoryFile("tests/conformance/adapters/plain_page.js");
const SEED = process.env.ONCEWIRE_SEED ?? 1;

test("the tutorial's page passes level 1 in both encodings", async () => {
  const options = ["--level", 1, "--seed", SEED];
  const { status, output } = await runKit([
    ...options,
    "--",
    process.execPath,
    ADAPTER,
  ]);
  assert.equal(status, 0, output);
  assert.match(output, /\(json\)/);
  assert.match(output, /\(protobuf\)/);
});
