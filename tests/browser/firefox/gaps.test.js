/** Missed messages and last publishes in Firefox. */
import { test } from "node:test";

import { Firefox } from "../support/firefox.js";
import { testGaps } from "../support/gaps.js";

test("in Firefox, each message arrives once, or the page is told", async (t) => {
  const firefox = await Firefox.launch(t);
  // At a navigation or a reload, Firefox closes a page's sockets before it fires `pagehide`.
  await testGaps(t, () => firefox.page(), ["close"]);
});
