/** The admin page's dialogs: the confirmation, results, fresh figures, links and the keyboard's focus. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { AdminGateway } from "../../operations/support/admin.js";
import { until } from "../../tools/js/waiting.js";
import {
  Mailer,
  button,
  click,
  expectDialogs,
  expectRows,
  openAdmin,
} from "../support/admin_page.js";

const PHONE = { viewport: { width: 390, height: 664 }, hasTouch: true };

/** Starts a gateway with a queue, and shows the list of queues. */
async function start(t, queue, options) {
  const gateway = await AdminGateway.start(t);
  const mailer = await Mailer.create(gateway, queue);
  const page = await openAdmin(gateway, "subscriptions", options);
  await page.getByText("1 subscription").waitFor();
  return { gateway, mailer, page };
}

function openRow(page, name) {
  return page.locator("td.first").getByText(name, { exact: true }).click();
}

async function centerOf(locator) {
  const { x, y, width, height } = await locator.boundingBox();
  return [x + width / 2, y + height / 2];
}

/** Waits for a text in the innermost dialog, and checks that it can be read without scrolling. */
async function expectInSight(page, text) {
  const element = page.locator("dialog").last().getByText(text);
  await element.waitFor();
  // A poll can move the text, so its place is measured and checked in one step.
  const isOnTop = await element.evaluate((element) => {
    const { x, y, width, height } = element.getBoundingClientRect();
    return element.contains(
      document.elementFromPoint(x + width / 2, y + height / 2),
    );
  });
  assert.ok(isOnTop, `${text} is out of sight`);
}

test("no double tap, double click or held Enter key answers the confirmation", async (t) => {
  const { mailer, page } = await start(t, { jobs: 30 }, PHONE);
  await page.clock.install();
  await openRow(page, "mailer");
  await click(page, "job 1");
  const opener = button(page, "Purge its group…");
  const yes = button(page, "Yes, drop them");
  const cancel = button(page, "Cancel");
  const changes = [];
  page.on("request", (request) => {
    if (request.method() !== "GET") changes.push(request.url());
  });
  async function expectUnanswered(input) {
    assert.equal((await mailer.show()).waiting, 30, input);
    assert.deepEqual(changes, [], input);
    assert.ok(await yes.isVisible(), input);
  }

  // The second tap or click is aimed at each button, so the test holds wherever the layout puts them. While the page's
  // clock stands still, every tap follows the first one at once.
  await page.clock.pauseAt(Date.now() + 3_600_000);
  await opener.tap();
  await page.getByText(/This drops/).waitFor();
  for (const answer of [yes, cancel]) {
    await page.touchscreen.tap(...(await centerOf(answer)));
    await expectUnanswered("a double tap");
  }
  await page.clock.resume();
  await cancel.click();

  // A double click may be as slow as the user's system allows.
  await opener.click();
  await until("the end of the lock", () => yes.isEnabled());
  for (const answer of [yes, cancel]) {
    await page.mouse.move(...(await centerOf(answer)));
    await page.mouse.down({ clickCount: 2 });
    await page.mouse.up({ clickCount: 2 });
    await expectUnanswered("a double click");
  }
  await cancel.click();

  await opener.focus();
  await page.keyboard.down("Enter");
  await until("the end of the lock", () => yes.isEnabled());
  await page.keyboard.down("Enter");
  await yes.focus();
  await page.keyboard.down("Enter");
  await page.keyboard.up("Enter");
  await expectUnanswered("a held Enter key");

  await page.keyboard.press("Enter");
  await expectInSight(page, "Purged the group's waiting messages.");
  assert.equal(changes.length, 1);
});

test("the confirmation says how many jobs will go, from fresh figures", async (t) => {
  const { mailer, page } = await start(t, { jobs: 3 });
  await click(page, "Pause");
  await openRow(page, "mailer");
  await click(page, "job 1");
  await mailer.publish(2);
  await click(page, "Purge its group…");
  assert.match(
    await page.getByText(/This drops/).textContent(),
    /group mail .* at most 5 messages/,
  );
  await click(page, "Cancel");
  await page.keyboard.press("Escape");

  await click(page, "Purge…");
  await page.getByText("5 messages at the moment").waitFor();
  await mailer.publish(1);
  await page.getByText("6 messages at the moment").waitFor();
  await click(page, "Yes, drop them");
  await page.getByText("Purged 6 messages.").waitFor();
  await expectRows(page, "Subscriptions", ["mailer|chat|0|0||0|0|0|6|0%"]);
  assert.equal(await page.locator("td .bad").count(), 0, "a purge is no fault");
});

test("an operator purges one of four dead letters", async (t) => {
  const { page } = await start(t, { jobs: 4, dead: 4 });
  await openRow(page, "mailer");
  await click(page, "job 2", "Purge this message…", "Yes, drop it");
  await page.getByText("Purged 1 message.").waitFor();
  await expectRows(page, "Messages", ["job 1|.*", "job 3|.*", "job 4|.*"]);
});

test("on a phone, an invalid setting is refused in sight, by its label", async (t) => {
  const { page } = await start(t, { jobs: 10 }, { ...PHONE, refusals: [400] });
  await openRow(page, "mailer");
  await click(page, "Settings…");
  await page.locator("#ackWaitSeconds").fill("0");
  await click(page, "Save");
  await expectInSight(page, "must be between");
  await expectInSight(page, "'Lease time' must be");
  await page.getByLabel("Lease time seconds").fill("5");
  await click(page, "Save");
  await expectInSight(page, "The settings are saved.");
});

test("on a phone, a dialog says that the gateway is down, and that a replay has failed", async (t) => {
  const options = { ...PHONE, breaksConnections: true };
  const { gateway, page } = await start(t, { jobs: 10, dead: 10 }, options);
  await openRow(page, "mailer");
  await button(page, "job 10").scrollIntoViewIfNeeded();
  await gateway.daemon.stop("SIGKILL");
  await expectInSight(page, "The data shown may be out of date.");
  await click(page, "job 10", "Replay this message");
  await expectInSight(page, /^The gateway is not responding\.$/);
});

test("a paused page has fresh figures when a dialog opens, and after an action", async (t) => {
  const { mailer, page } = await start(t, { jobs: 2 });
  await click(page, "Pause");
  await mailer.kill(2);
  await openRow(page, "mailer");
  await button(page, "job 1").waitFor();
  assert.equal(await page.getByLabel("State").inputValue(), "dead");
  await click(page, "Replay all…");
  await page.getByText("This puts 2 dead letters").waitFor();
  await click(page, "Yes, replay them");
  await page.getByText("0 dead, 0 completed, 2 replayed").waitFor();
  await expectRows(page, "Subscriptions", ["mailer|chat|1|1|.*|1|0|0|0|0%"]);
});

test("a queue and a connection each have a link, which survives a reload", async (t) => {
  const { gateway, page } = await start(t, { jobs: 1 }, { refusals: [404] });
  const ada = await gateway.client("ada");
  for (const [view, name, parameter] of [
    ["subscriptions?search=m", "mailer", "subscription=chat/mailer"],
    ["connections?search=ada", "ada", `connection=chat/${ada.id}`],
  ]) {
    const url = `${gateway.admin}/admin/#/${view}`;
    await page.goto(url);
    await openRow(page, name);
    assert.equal(page.url(), `${url}&${parameter}`);
    await page.reload();
    await page.getByRole("dialog", { name }).waitFor();
    await page.goBack();
    await expectDialogs(page, 0);
    assert.equal(page.url(), url);
  }
  await page.goto(`${gateway.admin}/admin/#/overview?connection=chat/gone`);
  await page.getByText("This session has ended.").waitFor();
});

test("the focus survives Next and a closing dialog, and Escape closes only the innermost", async (t) => {
  const { page } = await start(t, { jobs: 11 });
  const focused = () => page.evaluate(() => document.activeElement.textContent);
  await openRow(page, "mailer");
  await button(page, "job 1").waitFor();
  await button(page, "Next").press("Enter");
  await button(page, "job 11").waitFor();
  assert.equal(await focused(), "Next");

  await click(page, "job 11", "Purge its group…");
  for (const [dialogs, opener] of [
    [2, "Purge its group…"],
    [1, "job 11"],
    [0, "mailer"],
  ]) {
    await page.keyboard.press("Escape");
    await expectDialogs(page, dialogs);
    assert.equal(await focused(), opener);
  }
  await page.waitForURL(/#\/subscriptions$/);
});
