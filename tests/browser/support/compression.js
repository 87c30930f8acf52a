/** The test of compression for a browser, with our client and Azure's in a page. */
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";

import { assertExactlyOnceWithCompression } from "../../tools/js/compression.js";
import { repositoryFile } from "../../tools/js/processes.js";

const PAGE = `
import { WebPubSubClient } from "@azure/web-pubsub-client";
import { OncewireClient } from "../../clients/typescript/dist/browser.js";
import { startAzure, startOurs } from "../tools/js/members.js";

globalThis.starts = {
  "our client": (options) => startOurs(OncewireClient, options),
  "Azure's client": (options) => startAzure(WebPubSubClient, options),
};`;

const CASES = [
  ["our client", "json"],
  ["our client", "protobuf"],
  ["Azure's client", "json"],
];

/** Serves the page until test `t` ends, and returns its URL. */
async function servePage(t) {
  const require = createRequire(repositoryFile("clients/typescript/build.js"));
  const { outputFiles } = await require("esbuild").build({
    stdin: { contents: PAGE, resolveDir: repositoryFile("tests/browser") },
    bundle: true,
    write: false,
  });
  const html = `<!doctype html><meta charset="utf-8"><script src="/page.js"></script>`;
  const server = createServer(({ url }, response) => {
    const isScript = url === "/page.js";
    const type = isScript ? "text/javascript" : "text/html";
    response.setHeader("content-type", type);
    response.end(isScript ? outputFiles[0].text : html);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}/`;
}

async function startMember(tab, name, options) {
  await tab.evaluate(
    async ({ name, options }) => {
      globalThis.member = await starts[name](options);
    },
    { name, options },
  );
  return {
    publish: (payloads) =>
      tab.evaluate((payloads) => member.publish(payloads), payloads),
    count: () => tab.evaluate(() => member.count()),
    stop: () => tab.evaluate(() => member.stop()),
  };
}

/** Runs the cases as subtests of `t`, in a tab of Playwright or Puppeteer. */
export async function testCompression(t, tab) {
  await tab.goto(await servePage(t));
  for (const [name, protocol] of CASES) {
    await t.test(`${name} in ${protocol}`, (t) =>
      assertExactlyOnceWithCompression(t, protocol, (options) =>
        startMember(tab, name, options),
      ),
    );
  }
}
