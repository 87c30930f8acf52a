/** The programs in examples/, started by the commands in their READMEs. Each checks its own outcome too. */
import assert from "node:assert/strict";
import { existsSync, readdirSync, readFileSync } from "node:fs";
import { mkdtemp, readdir, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { describe, test } from "node:test";

import { GatewayLog } from "../../../../tools/js/gateway_log.js";
import {
  binary,
  python,
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { PATIENCE_MS, until, within } from "../../../../tools/js/waiting.js";

/** For each example, what it must print. */
const EXAMPLES = {
  "agent-fleet": [
    /dispatcher: 3 assigned, 4 dropped as duplicates/,
    /blog-post, attempt \d: wrote draft.*kill -9.*blog-post, attempt \d: already done/s,
    /migration, attempt \d: wrote draft.*kill -9.*migration, attempt \d: wrote draft/s,
    /frozen.*rollout, attempt \d: the lease has ended/s,
    /assigned 14, completed 13, dead letters 1,/,
    /Each task ended once/,
  ],
  "sqlite-ledger": [
    /kill -9.*debit-3, attempt \d+: applied/s,
    /kill -9.*debit-4, attempt \d+: skipped/s,
    /kill -9 of the gateway.*debit-6, attempt \d+: skipped/s,
    /woken.*debit-7, attempt \d+: skipped.*the lease has ended/s,
    /balances: ada -11111111, bob 11111111\n\nEach entry was applied exactly once/,
  ],
};

async function start(t, example) {
  const [, command] = /```sh\n(.*)\n```/.exec(
    readFileSync(repositoryFile(`examples/${example}/README.md`), "utf8"),
  );
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-examples-"));
  const env = {
    ONCEWIRE_BIN_DIR: path.dirname(binary("oncewire")),
    PYTHON: python(),
    TMPDIR: folder,
  };
  const output = { stdout: "", stderr: "" };
  const log = new GatewayLog(t, example);
  const running = startCommand(repositoryFile(command), [], {
    env,
    onLine: (stream, line) => {
      output[stream] += `${line}\n`;
      log.add(line);
    },
  });
  t.after(async () => {
    running.child.kill("SIGTERM");
    await running.ended;
    await rm(folder, { recursive: true, force: true });
    log.end();
  });
  /** All its processes share its standard error, so this waits until none is left. */
  const end = async () => {
    const { code } = await within(
      `the end of ${command}`,
      running.ended,
      4 * PATIENCE_MS,
    );
    assert.deepEqual(await readdir(folder), []);
    return code;
  };
  return { child: running.child, output, end };
}

describe("examples", { concurrency: 2 }, () => {
  for (const [example, patterns] of Object.entries(EXAMPLES)) {
    test(`${example} does what its README says, and leaves nothing behind`, async (t) => {
      const { output, end } = await start(t, example);
      assert.equal(await end(), 0, output.stdout + output.stderr);
      assert.doesNotMatch(output.stderr, /Traceback|ERROR/);
      for (const pattern of patterns) assert.match(output.stdout, pattern);
    });
  }

  test("an example that is interrupted leaves nothing behind", async (t) => {
    const { child, output, end } = await start(t, "sqlite-ledger");
    await until(
      "the first kill",
      () => output.stdout.includes("kill -9") || child.exitCode !== null,
    );
    child.kill("SIGINT");
    assert.deepEqual([await end(), output.stderr], [130, ""]);
  });

  test("the links in the READMEs lead to files that exist", () => {
    for (const folder of [
      "",
      "ai-chat",
      "order-tracking",
      "postgres-outbox",
      ...Object.keys(EXAMPLES),
    ].map((name) => repositoryFile(`examples/${name}`))) {
      for (const [, link] of readFileSync(
        path.join(folder, "README.md"),
        "utf8",
      ).matchAll(/\]\(([^)#]+)/g)) {
        assert.ok(existsSync(path.join(folder, link)), `${folder}: ${link}`);
      }
    }
  });

  test("each example is tested", () => {
    // tests/browser tests the chat and order tracking, and the step `outbox` of tests/run runs the outbox.
    const folders = readdirSync(repositoryFile("examples")).filter(
      (name) =>
        ![
          "README.md",
          "common",
          "ai-chat",
          "order-tracking",
          "postgres-outbox",
        ].includes(name),
    );
    assert.deepEqual(folders.toSorted(), Object.keys(EXAMPLES));
  });
});
