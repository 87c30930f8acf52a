/**
 * The code of the .NET guide, pasted into an empty folder. It needs the .NET SDK and NuGet, so it is no step of `tests/run`,
 * and only the workflow's job `dotnet` starts it.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { BUILD_PATIENCE_MS, dev, Reader } from "../../tools/js/reader.js";

const guide = page("docs/clients/azure-dotnet.md");

test("the .NET client gets the message that it has published", async (t) => {
  const reader = await Reader.start(t);
  await reader.run(guide.block("sh", "dotnet new")).done(BUILD_PATIENCE_MS);
  const program = guide.block("csharp").replace(":7080", `:${reader.port}`);
  await reader.paste("Program.cs", program);
  await dev(reader);
  const lines = await reader
    .run(guide.block("sh", "dotnet run"))
    .done(BUILD_PATIENCE_MS);
  assert.equal(lines.at(-1), "hello from .NET");
  assert.deepEqual(guide.leftOut(), []);
});
