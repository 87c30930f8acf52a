/** Firefox falls back to HTTP behind nginx without upgrade headers. */
import { test } from "node:test";

import { Firefox } from "../support/firefox.js";
import { Site, testThroughNginx } from "../support/http_transport.js";

test("Firefox where WebSockets are blocked", async (t) => {
  const firefox = await Firefox.launch(t);
  const expected = /Cross-Origin Request Blocked/;
  const site = await Site.start(t, () => firefox.page({ expected }));
  await testThroughNginx(t, site);
});
