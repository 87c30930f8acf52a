/**
 * Takes the documentation's picture of the admin page, over a real cluster: `node support/admin_screenshots.js [FOLDER]`.
 * With a folder, it also writes a picture of each state there, to look at after a change.
 */
import { writeFile } from "node:fs/promises";
import { test } from "node:test";

import {
  ADMIN_KEY,
  AdminGateway,
  HOSTILE,
  publish,
} from "../../operations/support/admin.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep } from "../../tools/js/waiting.js";
import { Browser } from "./browser.js";

const [folder] = process.argv.slice(2);
const USERS = [
  "ada",
  "grace",
  "edsger",
  "barbara",
  "donald",
  "radia",
  "leslie",
  "margaret",
  "alan",
  "frances",
  "tony",
];
const GROUPS = ["lobby", "support", "room/berlin", "room/lagos"];

/** Simulates half a minute of clients that connect, publish, lag and disconnect. */
async function live(gateways) {
  const clients = [];
  for (let step = 0; step < 64; step++) {
    if (step < 44) {
      const hub =
        step % 4 === 3 ? "orders" : step % 10 === 6 ? "telemetry" : "chat";
      const groups = GROUPS.filter((_, at) => step % (at + 1) === 0);
      clients.push(
        await gateways[step % 3].client(
          `${USERS[step % USERS.length]}-${100 + step}`,
          groups,
          hub,
        ),
      );
    }
    const messages = Math.round(14 + 6 * Math.sin(step / 5));
    for (let sent = 0; sent < messages; sent++) {
      const publishers = clients.filter((_, at) => at === 0 || at === 3);
      await Promise.all([
        ...publishers.map((client) => publish(client, "lobby")),
        sleep(600 / messages),
      ]);
    }
    for (const client of clients.filter(
      (_, at) => ![1, 12, 24, 41].includes(at),
    )) {
      client.send({
        type: "sequenceAck",
        sequenceId: client.of("message").at(-1)?.sequenceId ?? 0,
      });
    }
    if (step === 40) await clients[24].lose();
    if ([30, 45, 54].includes(step)) await clients[step - 24].close();
    if (step === 50) clients[9].socket.send("not JSON");
  }
}

test("pictures of the admin page", async (t) => {
  const gateways = await AdminGateway.cluster(
    t,
    ["gateway-1", "gateway-2", "gateway-3"],
    "outbox_messages_max = 800",
  );
  const viewport = { width: 1280, height: 1200 };
  const browser = await Browser.launch(gateways[2], {
    viewport,
    refusals: [401],
    breaksConnections: true,
  });
  const page = await browser.page();
  async function pictures(state, selector) {
    await page.waitForSelector(selector);
    for (const [colorScheme, width] of folder
      ? [
          ["dark", 390],
          ["light", 1280],
        ]
      : []) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize({ width, height: 800 });
      await page.screenshot({
        path: `${folder}/${state}-${width}.png`,
        fullPage: state === "overview",
      });
    }
    await page.setViewportSize(viewport);
  }
  await page.goto(gateways[0].admin);
  await pictures("sign-in", "#key");
  await page.fill("#key", ADMIN_KEY);
  await page.press("#key", "Enter");
  await pictures("empty", ".tile");
  await live(gateways);
  const session = await browser.context.newCDPSession(page);
  const { data } = await session.send("Page.captureScreenshot", {
    format: "webp",
    quality: 82,
  });
  await writeFile(
    repositoryFile("docs/operations/admin.webp"),
    Buffer.from(data, "base64"),
  );
  await pictures("overview", ".tile");
  await gateways[0].client(`<b>mallory</b>\u202e${"w".repeat(80)}`, [
    "lobby",
    HOSTILE,
  ]);
  await page.getByRole("link", { name: "lobby" }).first().click();
  await pictures("connections", "text=mallory");
  await page.getByRole("link", { name: "mallory" }).click();
  await pictures("connection", "dialog .chips");
  await page.getByText("Close connection…").click();
  await pictures("closing", "dialog .solid[aria-disabled=false]");
  await page.goto(`${gateways[0].admin}/admin/#/ended-sessions`);
  await page.waitForSelector("td.reason");
  await browser.context.setOffline(true);
  await pictures("offline", "#connection-error");
});
