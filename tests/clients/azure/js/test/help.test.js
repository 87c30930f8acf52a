/**
 * Each example in the `--help` of each command runs as printed, in an empty folder. Only the ports are others.
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";

import { binary } from "../../../../tools/js/processes.js";
import { dev, Reader } from "../../../../tools/js/reader.js";
import { until } from "../../../../tools/js/waiting.js";

/** Returns the help of a command and of all commands below it. */
function helpTexts(...command) {
  const help = execFileSync(binary("oncewire"), [...command, "--help"], {
    encoding: "utf8",
    env: {},
  });
  const list = /^Commands:\n(.*?)\n\n/ms.exec(help)?.[1] ?? "";
  const names = [...list.matchAll(/^ {2}(?!help )(\S+)/gm)].map(
    ([, name]) => name,
  );
  return [help, ...names.flatMap((name) => helpTexts(...command, name))];
}

/** Returns the examples of a help text. Their lines are indented by two or four spaces, and their explanations by six. */
function examplesOf(help) {
  const examples = [];
  let pending = "";
  for (const [, section] of help.matchAll(/^Example.*:\n((?: .*\n)+)/gm)) {
    for (const line of section
      .split("\n")
      .filter((line) => /^ {2,4}\S/.test(line))) {
      pending += `${line}\n`;
      if (!pending.includes("oncewire ") || line.endsWith("\\")) continue;
      examples.push(pending.trim());
      pending = "";
    }
  }
  assert.equal(pending, "");
  const shown = help.match(/^ +(\S.*[|(] ?)?oncewire /gm) ?? [];
  assert.equal(
    examples.length,
    shown.length,
    `a command is shown outside the examples of\n${help}`,
  );
  return examples;
}

const EXAMPLES = helpTexts().flatMap(examplesOf);
const startsGateway = (example) => /oncewire (dev|serve)\b/.test(example);

function runInBash(reader, example) {
  return reader.run(
    `exec bash -euo pipefail <<'EXAMPLE'\n${example}\nEXAMPLE`,
    { env: { HOME: reader.home } },
  );
}

test("the examples that start a gateway", async (t) => {
  const examples = EXAMPLES.filter(startsGateway);
  assert.notEqual(examples.length, 0);
  for (const example of examples) {
    await t.test(example.split("\n")[0], async (t) => {
      await runInBash(await Reader.start(t), example).printed(
        /^(ready|client URL): /,
      );
    });
  }
});

test("the other examples, beside oncewire dev", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  const examples = EXAMPLES.filter((example) => !startsGateway(example));
  assert.notEqual(examples.length, 0);
  for (const example of examples) {
    await t.test(example.replace(/\\\n\s*/, ""), async () => {
      const running = runInBash(reader, example);
      if (!example.includes("oncewire listen")) return running.done();
      await until(
        "the join",
        () =>
          running.errors.includes("listening to lobby in the hub chat") ||
          running.child.exitCode !== null,
      );
      await reader.run("seq -f 'number %g' 10 | oncewire send lobby").done();
      await running.printed(/number 10/);
      if (example.includes("--count")) await running.done();
    });
  }
});
