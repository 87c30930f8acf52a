/** Missed messages and last publishes in Chromium. */
import { test } from "node:test";

import { Browser } from "../support/browser.js";
import { testGaps } from "../support/gaps.js";

test("in Chromium, each message arrives once, or the page is told", async (t) => {
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, hasBackForwardCache: true },
  );
  await testGaps(t, () => browser.page(), ["close", "navigation", "reload"]);
});
