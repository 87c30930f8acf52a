/**
 * The code of the Java guide, pasted into an empty folder, and the trust store of the page on TLS.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { runWorker } from "../../clients/generated/worker.js";
import { page } from "../../tools/js/pages.js";
import {
  BUILD_PATIENCE_MS,
  dev,
  KEY_OF_DEV,
  Reader,
} from "../../tools/js/reader.js";
import { fetchRest } from "../../tools/js/service.js";

const guide = page("docs/clients/azure-java.md");

test("the Java program gets its own message, over http and with a trust store over https", async (t) => {
  const tls = page("docs/operations/tls.md");
  const reader = await Reader.start(t);
  await dev(reader, " --tls");
  // After this, the program connects only if it adds `iat` to its token.
  const { status } = await fetchRest(
    { endpoint: `http://127.0.0.1:${reader.port}` },
    "POST",
    "chat/users/cy/:revokeTokens",
    { key: KEY_OF_DEV },
  );
  assert.equal(status, 204);
  await reader.paste("pom.xml", guide.block("xml"));
  await reader.paste("Hello.java", guide.block("java", "class Hello"));

  const overHttp = guide.block("sh", "Hello.java");
  const [trust] = /-Djavax[^`]+/.exec(tls.prose);
  const overHttps = [
    ...tls
      .block("sh", "keytool")
      .match(/^(certificate=|keytool )(.*\\\n)*.*$/gm),
    /^key=.*/ms
      .exec(overHttp)[0]
      .replace(/^java/m, `java ${trust}`)
      .replace(/http:[^;]+/, "https://127.0.0.1:8443"),
  ].join("\n");
  for (const commands of [overHttp, overHttps]) {
    const lines = await reader.run(commands).done(BUILD_PATIENCE_MS);
    assert.match(lines.at(-1), /"data":"hello from Java"/);
  }
});

test("the Java worker completes a job with a generated client", async (t) => {
  const reader = await Reader.start(t);
  await dev(reader);
  await reader.paste("Worker.java", guide.block("java", "class Worker"));
  await reader
    .run(guide.block("sh", "openapi-generator"))
    .done(BUILD_PATIENCE_MS);
  await runWorker(reader, guide.block("sh", "oncewire subscription"));
  assert.deepEqual(guide.leftOut(), []);
});
