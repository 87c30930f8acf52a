/** Chromium decodes `latest` values that come as deltas. `clients/typescript/test/deltas.test.js` has the faults. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { prose } from "../../tools/js/compression.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";
import { LinkedPage } from "../support/linked_page.js";

/** More than one of zstd's blocks. */
const TEXT = prose("snapshot", 200_000);

for (const protocol of ["json", "protobuf"]) {
  test(`a page restores each value from a few bytes, in ${protocol}`, async (t) => {
    const gateway = await Gateway.start(t, { toml: "deltas = true" });
    const hub = new Hub("chat", gateway.connectionString, {
      retrySeconds: 240,
    });
    const link = await Link.start(t, gateway.address);
    const browser = await Browser.launch(
      { welcome: (leave) => t.after(leave) },
      { breaksConnections: true },
    );
    const tab = await browser.page();
    // A reconnect would make the next value whole.
    const options = { protocol, responseTimeoutMs: 600_000 };
    const page = await LinkedPage.open(t, tab, { hub, link }, options);

    for (let number = 0; number < 5; number++) {
      const text = TEXT.replace(`message${number} `, `changed ${number} é€😀`);
      const before = link.down.bytes;
      await hub.publish(page.group, { text }, { latest: true });
      await until(
        "the value",
        async () => (await page.state()).lengths.length > number,
      );
      assert.ok((await page.newestText()) === text, `value ${number} is wrong`);
      const bytes = link.down.bytes - before;
      if (number > 0) assert.ok(bytes < 1_000, `${bytes} bytes`);
    }
    assert.equal((await page.state()).ends, 0);
  });
}
