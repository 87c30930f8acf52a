/**
 * The code of the Go guide, pasted into an empty folder.
 */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { test } from "node:test";

import { page } from "../js/support/pages.js";
import {
  BUILD_PATIENCE_MS,
  dev,
  KEY_OF_DEV,
  Reader,
} from "../js/support/reader.js";
import { serviceOf } from "../js/support/service.js";
import { until } from "../js/support/waiting.js";

const [, minor = 0] =
  /go1\.(\d+)/.exec(
    spawnSync("go", ["version"], { encoding: "utf8" }).stdout,
  ) ?? [];
const skip = Number(minor) < 23 && "there is no Go 1.23 or later";

/** On a fresh machine, Go also compiles its standard library. Without optimisation, that takes a third less time. */
const QUICK_BUILD = {
  CGO_ENABLED: "0",
  GOFLAGS: "'-gcflags=all=-N -l -dwarf=false'",
};

test(
  "the Go subscriber prints each message once, a large one too, also when the gateway is killed",
  { skip },
  async (t) => {
    const guide = page("docs/clients/azure-go.md");
    const reader = await Reader.start(t);
    await reader.paste("main.go", guide.block("go"));
    await reader
      .run(guide.block("sh", "go build"), { env: QUICK_BUILD })
      .done(BUILD_PATIENCE_MS);
    const gateway = await dev(reader);
    const subscriber = reader.run(guide.block("sh", "./hello"));
    const sockets = () =>
      subscriber.errors.filter((line) => line.endsWith(" connected")).length;
    const lobby = serviceOf(
      { endpoint: `http://127.0.0.1:${reader.port}` },
      { key: KEY_OF_DEV },
    ).group("lobby");
    const large = "x".repeat(100_000);

    await until("its session", () => sockets() > 0);
    await lobby.sendToAll(large, { contentType: "text/plain" });
    await subscriber.printed(/^"x+"$/);
    await reader.runPrinted(gateway.kill).done();
    await until("its second socket", () => sockets() > 1);
    await lobby.sendToAll("last", { contentType: "text/plain" });
    await subscriber.printed(/^"last"$/);
    assert.deepEqual(subscriber.lines, [`"${large}"`, '"last"']);
    assert.deepEqual(guide.leftOut(), []);
  },
);
