/**
 * The lab and the chat over the cluster that `scripts/local-cluster` starts.
 */
import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";

import { GatewayLog } from "../../tools/js/gateway_log.js";
import {
  binary,
  repositoryFile,
  startCommand,
} from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import {
  assertWholeAnswer,
  enter,
  members,
  stopClock,
  words,
} from "../support/chat_page.js";
import { LabPage } from "../support/lab_page.js";

async function localCluster(t) {
  const log = new GatewayLog(t, "the cluster");
  const { lines } = log;
  const guests = [];
  let serves;
  const serving = new Promise((resolve) => (serves = resolve));
  const { child, ended } = startCommand(
    repositoryFile("scripts/local-cluster"),
    ["--port", "0"],
    {
      env: { ONCEWIRE_BIN_DIR: path.dirname(binary("oncewire")) },
      onLine: (_, line) => {
        log.add(line);
        if (line.includes("demo page:")) serves(line.split(" ").at(-1));
      },
    },
  );
  t.after(async () => {
    try {
      for (const leave of guests) await leave();
    } finally {
      child.kill("SIGINT");
      const end = await ended;
      log.end();
      assert.deepEqual(end, { code: 0, signal: null }, lines.join("\n"));
    }
  });
  const origin = await Promise.race([serving, ended.then(() => undefined)]);
  assert.ok(origin, lines.join("\n"));
  return {
    origin,
    lines,
    isCluster: true,
    welcome: (leave) => guests.push(leave),
  };
}

test("a session moves to another gateway when its own is killed, and the page names both", async (t) => {
  const cluster = await localCluster(t);
  const browser = await Browser.launch(cluster, { breaksConnections: true });
  const lab = await LabPage.open(browser, cluster.origin, "lab-cluster");
  await lab.assertGuardComparison();
  const session = await lab.connectionId("S1");
  // On a slow machine the killed gateway may be back before its client is.
  for (let kills = 1, hasMoved = false; !hasMoved; kills++) {
    assert.ok(kills <= 8, "the session never moves");
    const from = await lab.node("S1");
    await lab.press("kill");
    await until(`the end of ${from}`, () =>
      cluster.lines.some((line) =>
        line.includes(`${from} ended with signal: 9`),
      ),
    );
    await until(
      "the page's verdict",
      async () =>
        (await lab.page.locator('.incidents [data-state="good"]').count()) ===
        kills,
    );
    const [story, to] = [await lab.story(), await lab.node("S1")];
    hasMoved = to !== from;
    assert.match(
      story,
      new RegExp(`^Gateway ${from} was killed .* 0 lost · 0 duplicated$`),
    );
    assert.equal(
      story.includes(`Subscriber 1 moved from ${from} to ${to}`),
      hasMoved,
      story,
    );
  }
  assert.equal(await lab.connectionId("S1"), session);
  await lab.settle();
  await lab.assertSpotless();
});

test("a streamed answer survives a reload and a killed gateway of a cluster", async (t) => {
  const cluster = await localCluster(t);
  const browser = await Browser.launch(cluster, { breaksConnections: true });
  const ada = await enter(browser, cluster, "Ada", "lobby");
  const advance = await stopClock(ada);
  await ada.click("#chat-ask");
  await advance(2);
  await words(ada, 17);
  await ada.reload();
  await advance(2);
  await words(ada, 34);
  await ada.click("#chat-kill");
  await until("the end of a gateway", () =>
    cluster.lines.some((line) => line.includes("ended with signal: 9")),
  );
  await advance(60);
  await assertWholeAnswer(ada);
  const grace = await enter(browser, cluster, "Grace", "lobby");
  await assertWholeAnswer(grace);
  for (const page of [ada, grace]) await members(page, ["Ada", "Grace"]);
});
