/**
 * The code of the Go guide, pasted into an empty folder, and the client that it generates.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import {
  callEveryOperation,
  copyDriver,
} from "../../clients/generated/every_operation.js";
import { runWorker } from "../../clients/generated/worker.js";
import { page } from "../../tools/js/pages.js";
import {
  BUILD_PATIENCE_MS,
  dev,
  KEY_OF_DEV,
  Reader,
} from "../../tools/js/reader.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import {
  QUICK_BUILD,
  withoutGo,
} from "../../clients/generated/go_toolchain.js";

const guide = page("docs/clients/azure-go.md");

test(
  "the Go subscriber prints each message once, a large one too, also when the gateway is killed",
  { skip: withoutGo },
  async (t) => {
    const reader = await Reader.start(t);
    await reader.paste("main.go", guide.block("go", "wsjson"));
    await reader
      .run(guide.block("sh", "go mod init hello"), { env: QUICK_BUILD })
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
  },
);

test("the client of oapi-codegen", { skip: withoutGo }, async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  await reader.paste("main.go", guide.block("go", "PullMessages"));
  await reader
    .run(guide.block("sh", "oapi-codegen"), { env: QUICK_BUILD })
    .done(BUILD_PATIENCE_MS);

  await t.test("the guide's worker completes a job", () =>
    runWorker(reader, guide.block("sh", "./worker")),
  );
  assert.deepEqual(guide.leftOut(), []);

  await copyDriver(reader, "driver.go", "driver_oapi_codegen.go");
  await reader
    .runPrinted("go build -o driver driver*.go", { env: QUICK_BUILD })
    .done(BUILD_PATIENCE_MS);
  await callEveryOperation(t, reader, "./driver");
});
