/** The lab's comparison of the retry guard: the official client, which retries by itself, loses an ack in two hubs. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { sleep, until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { DevGateway } from "../support/gateway.js";
import { LabPage } from "../support/lab_page.js";

for (const args of [[], ["--retry-guard"]]) {
  test(`a lost ack duplicates an order only without the guard, in ${["dev", ...args].join(" ")}`, async (t) => {
    const gateway = await DevGateway.start(t, { args });
    const lab = await LabPage.open(
      await Browser.launch(gateway),
      gateway.origin,
      "lab-guard",
    );
    for (const run of [1, 2]) {
      await lab.assertGuardComparison();
      await until(
        "both faults in the gateway's trace",
        () => gateway.faults("lose-next-ack").length === 2 * run,
      );
    }
    await lab.settle();
    await lab.assertSpotless();
  });
}

test("the comparison outlasts a resume that takes longer than the SDK's three retries", async (t) => {
  const gateway = await DevGateway.start(t);
  const browser = await Browser.launch(gateway, { breaksConnections: true });
  const page = await browser.page();
  await browser.routeSockets(page, async (socket) => {
    if (socket.url().includes("awps_connection_id")) await sleep(5_000);
    socket.connectToServer();
  });
  await page.goto(gateway.origin);
  const lab = new LabPage(page);
  await lab.ready();
  await lab.assertGuardComparison();
});
