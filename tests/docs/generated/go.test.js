/**
 * The code of the Go guide, pasted into an empty folder, and the client that it generates.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import net from "node:net";
import { test } from "node:test";

import {
  callEveryOperation,
  copyDriver,
} from "../../clients/generated/every_operation.js";
import { runWorker } from "../../clients/generated/worker.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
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

/** Starts a proxy to a port, which loses the response to the first POST. */
async function lossyProxy(t, port) {
  const proxy = { hasLostResponse: false };
  const server = net.createServer((client) => {
    const gateway = net.connect(port, "127.0.0.1");
    let isPost = false;
    client.once("data", (data) => (isPost = data.includes("POST /api/")));
    client.pipe(gateway);
    gateway.on("data", (data) => {
      if (isPost && !proxy.hasLostResponse) {
        proxy.hasLostResponse = true;
        client.destroy();
      } else {
        client.write(data);
      }
    });
    client.on("error", () => {}).on("close", () => gateway.destroy());
    gateway.on("error", () => {}).on("close", () => client.destroy());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  proxy.port = server.address().port;
  return proxy;
}

test("the Go backend", { skip: withoutGo }, async (t) => {
  const reader = await Reader.start(t);
  const address = `127.0.0.1:${await freePort()}`;
  const program = guide.block("go", "func webhook");
  await reader.paste("main.go", program.replace("127.0.0.1:3000", address));
  await reader
    .run(guide.block("sh", "go mod init backend"), { env: QUICK_BUILD })
    .done(BUILD_PATIENCE_MS);
  const token = "the-secret-of-the-go-backends-webhook";
  await reader.paste(
    "oncewire.toml",
    `[[hubs."chat".event_handlers]]
url_template = "http://${address}"
user_event_pattern = "*"
bearer_token = "${token}"`,
  );
  await dev(reader, " --config oncewire.toml");
  const proxy = await lossyProxy(t, reader.port);

  const revocation = { ONCEWIRE_ACCESS_KEY: KEY_OF_DEV };
  await reader
    .run("oncewire revoke --hub chat ada", { env: revocation })
    .done();
  const backend = reader.runPrinted(
    guide.block("sh", "./backend").replace("7080", proxy.port),
    { env: { HOOK_TOKEN: token } },
  );
  const url = await backend.printed(/^ws:/);

  await t.test("its webhook refuses an event without the token", async () => {
    const post = () => fetch(`http://${address}`, { method: "POST" });
    const response = await until("the webhook", () => post().catch(() => null));
    assert.equal(response.status, 401);
  });

  await t.test(
    "its URL works after a revocation, and a lost response causes no duplicate",
    async (t) => {
      const ada = await JsonClient.connect(t, url);
      const say = { type: "event", event: "say", dataType: "text" };
      ada.send(
        { ...say, ackId: 1, data: "one" },
        { ...say, ackId: 2, data: "two" },
      );
      assert.equal((await ada.ack(1)).success, true);
      const texts = () => ada.of("message").map(({ data }) => data);
      await until("the last message", () => texts().includes("ada: two"));
      assert.deepEqual(texts(), ["ada: one", "ada: two"]);
      assert.ok(proxy.hasLostResponse);
    },
  );
});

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
