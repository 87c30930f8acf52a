/** The admin page neither hides what an operator needs to read, nor says what is not so. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { AdminGateway } from "../../operations/support/admin.js";
import { clientUrl } from "../../tools/js/client.js";
import { refusal } from "../../tools/js/json_client.js";
import {
  Mailer,
  button,
  click,
  follow,
  openAdmin,
} from "../support/admin_page.js";

const PHONE = { viewport: { width: 390, height: 664 } };

/** Shows a queue whose only dead letter has this text. */
async function openDeadLetters(t, data) {
  const gateway = await AdminGateway.start(t);
  const mailer = await Mailer.create(gateway, { jobs: 0 });
  await mailer.publishTexts([data]);
  await mailer.kill(1);
  return openAdmin(gateway, "subscriptions?subscription=chat/mailer", PHONE);
}

test("a page that is paused during an outage notices its end", async (t) => {
  const gateway = await AdminGateway.start(t);
  const page = await openAdmin(gateway, "groups", { breaksConnections: true });
  await page.getByText("0 groups").waitFor();
  await page.route("**/api/**", (route) => route.abort());
  const warning = page.getByText("Retrying…");
  await warning.waitFor();
  await click(page, "Pause");
  await page.unroute("**/api/**");
  await warning.waitFor({ state: "hidden" });
});

test("a confirmation offers no Cancel once its action has started", async (t) => {
  const gateway = await AdminGateway.start(t);
  await Mailer.create(gateway, { jobs: 3 });
  const page = await openAdmin(gateway, "overview?subscription=chat/mailer");
  const purge = new Promise((resolve) => page.route(/:purge/, resolve));
  await click(page, "Purge…", "Yes, drop them");
  const route = await purge;
  assert.equal(await button(page, "Cancel").count(), 0);
  await button(page.locator("dialog").last(), "Back").click();
  await route.continue();
  await page.getByText("Purged 3 messages.").waitFor();
});

test("rows that open nothing show their names in full", async (t) => {
  const gateway = await AdminGateway.start(t);
  const userId = "auth0|3f2a9c1e5b7d08643f2a9c1e5b7d08643f2a9c1e5b7d0864";
  const subscription = "invoices.customer_3f2a9c1e5b7d08643f2a9c1e5b7d0864";
  const client = await gateway.client(userId);
  client.send({ type: "subscribe", subscription, credit: 1, ackId: 1 });
  await client.ack(1);
  await client.close();
  await refusal(
    await clientUrl(gateway.endpoint, { userId, expirationTimeInMinutes: -10 }),
  );
  const page = await openAdmin(gateway, "overview");
  for (const [view, total] of [
    ["Refused", "2 refusals"],
    ["Ended", "1 ended session"],
  ]) {
    await follow(page, view);
    await page.getByText(total).waitFor();
    for (const width of [390, 1280]) {
      await page.setViewportSize({ width, height: 800 });
      const cutTexts = await page
        .locator("td:has(bdi)")
        .evaluateAll((cells) =>
          cells
            .filter((cell) => cell.scrollWidth > cell.clientWidth + 1)
            .map((cell) => cell.textContent),
        );
      assert.deepEqual(cutTexts, [], `${view} at ${width} pixels`);
    }
  }
});

test("a long dead letter shows why it died without scrolling", async (t) => {
  const page = await openDeadLetters(t, "lorem ipsum ".repeat(100));
  await page.getByRole("button", { name: "lorem" }).click();
  const body = page.locator("dialog[aria-label=Message] .dialog-body");
  const frame = await body.boundingBox();
  const reason = await body.getByText("no such address").boundingBox();
  assert.ok(reason.y + reason.height <= frame.y + frame.height);
  assert.doesNotMatch(await body.innerText(), /anonymous/, "a server sent it");
});

test("a dead letter of spaces has a button that can be seen", async (t) => {
  const page = await openDeadLetters(t, "   ");
  const opener = page.locator("dialog td.first button");
  assert.equal(await opener.innerText(), "blank");
});
