/** Chromium's `EventSource`, on a page of another origin, with the code of the guide. */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import http from "node:http";
import { test } from "node:test";

import { page as guide } from "../../tools/js/pages.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";

const KEY_OF_DEV = "oncewire-development-key-for-loopback-only";
const GUIDE = guide("docs/guides/sse.md");
const WORDS = Array.from({ length: 90 }, (_, index) => `word${index + 1} `);

function sign(claims) {
  const parts = [
    { typ: "JWT", alg: "HS256" },
    { exp: Math.floor(Date.now() / 1000) + 3600, ...claims },
  ];
  const input = parts
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${input}.${createHmac("sha256", KEY_OF_DEV).update(input).digest("base64url")}`;
}

test("EventSource gets the exact text of an answer while the gateway is killed and its token is refused", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, {
    breaksConnections: true,
    refusals: [401],
  });
  const server = http.createServer((_, response) =>
    response.setHeader("content-type", "text/html").end("<h1>reader</h1>"),
  );
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  t.after(() => server.close());
  const page = await browser.page();
  await page.goto(`http://127.0.0.1:${server.address().port}/`);

  const append = (from, to) => {
    const url = `${gateway.origin}/api/hubs/chat/groups/answers/streams/a/:append?api-version=2024-12-01`;
    const data = {
      from: from + 1,
      parts: WORDS.slice(from, to).map((word) => ({
        dataType: "text",
        data: word,
      })),
    };
    const options = {
      data,
      headers: { authorization: `Bearer ${sign({ aud: url })}` },
      ignoreHTTPSErrors: true,
    };
    return until("the append", async () => {
      const response = await browser.context.request
        .post(url, options)
        .catch(() => undefined);
      if (response === undefined || response.status() === 503) return false;
      assert.equal(response.status(), 200, await response.text());
      return true;
    });
  };
  const expectWords = async (count) => {
    const text = WORDS.slice(0, count).join("");
    await page.waitForFunction(
      (length) => globalThis.text.length >= length,
      text.length,
    );
    assert.equal(await page.evaluate("text"), text);
  };

  await append(0, 20);
  const hub = `${gateway.origin}/client/hubs/chat`;
  await page.addScriptTag({ content: GUIDE.block("js") });
  assert.deepEqual(GUIDE.leftOut(), []);
  await page.evaluate(
    ([url, token]) => {
      Object.assign(globalThis, { text: "", opened: 0 });
      const getToken = async () => {
        globalThis.opened += 1;
        return token;
      };
      follow(
        `${url}?rewind=20`,
        getToken,
        ({ data }) => (globalThis.text += data),
        () => (globalThis.text += "GAP"),
      );
    },
    [
      `${hub}/groups/answers/events`,
      sign({ aud: hub, "webpubsub.group": ["answers"] }),
    ],
  );
  await expectWords(20);
  await append(20, 30);
  await gateway.restart();
  await append(30, 60);
  await expectWords(60);
  assert.equal(
    await page.evaluate("opened"),
    1,
    "the browser has reconnected by itself",
  );

  const refuse = (route) =>
    route.fulfill({
      status: 401,
      headers: { "access-control-allow-origin": "*" },
    });
  await page.route(/\/events\?/, refuse, { times: 1 });
  await gateway.restart();
  await append(60, 90);
  await expectWords(90);
  assert.equal(
    await page.evaluate("opened"),
    2,
    "the page has reopened with lastEventId",
  );
});
