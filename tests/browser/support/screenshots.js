/**
 * Takes pictures of the demo page against a real gateway: `npm run screenshots`. It needs what the tests need.
 *
 * The documentation's pictures go to web-demo/screenshots and docs/tutorials. Each state, in two sizes and two themes, goes to
 * target/screenshots: look at them after you change the page.
 */
import { mkdir, writeFile } from "node:fs/promises";

import { repositoryFile } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "./browser.js";
import { enter, say, words } from "./chat_page.js";
import { DevGateway } from "./gateway.js";
import { LabPage } from "./lab_page.js";

const STATES = repositoryFile("target/screenshots");
const SIZES = {
  desktop: { width: 1280, height: 810 },
  phone: { width: 390, height: 844 },
};
const SCHEMES = ["light", "dark"];

/** Runs `act` with a gateway and a browser of its own. */
async function scene(size, gatewayOptions, act) {
  const cleanups = [];
  try {
    const gateway = await DevGateway.start(
      { after: (clean) => cleanups.unshift(clean) },
      gatewayOptions,
    );
    await act(
      await Browser.launch(gateway, {
        viewport: SIZES[size],
        breaksConnections: true,
        reducedMotion: "no-preference",
      }),
      gateway,
    );
  } finally {
    for (const clean of cleanups) await clean();
  }
}

/** Saves what the page shows as `NAME-light.webp` and `NAME-dark.webp`. */
async function picture(page, name) {
  const session = await page.context().newCDPSession(page);
  for (const colorScheme of SCHEMES) {
    await page.emulateMedia({ colorScheme });
    await page.waitForSelector(`html[data-theme="${colorScheme}"]`);
    const { data } = await session.send("Page.captureScreenshot", {
      format: "webp",
      quality: 90,
    });
    await writeFile(`${name}-${colorScheme}.webp`, Buffer.from(data, "base64"));
  }
}

async function letFlow(lab, messages) {
  const goal = (await lab.counter("P1", "acked")) + messages;
  await until(
    "more messages",
    async () => (await lab.counter("P1", "acked")) >= goal,
  );
}

async function forReadme(browser, gateway) {
  const lab = await LabPage.open(browser, gateway.origin, "lab-readme");
  // The next steps appear above the timeline, and its legend must still be in the picture.
  await lab.page.setViewportSize({ ...SIZES.desktop, height: 888 });
  await letFlow(lab, 8);
  for (const step of [1, 2, 3]) {
    await lab.tour(step);
    // Without a longer wait after the cut, its label overlaps that of the kill.
    await letFlow(lab, step === 2 ? 5 : 2);
  }
  await lab.page.mouse.move(0, 0);
  await picture(lab.page, repositoryFile("web-demo/screenshots/lab"));
}

async function forGuide(browser, gateway) {
  const grace = await enter(browser, gateway, "Grace", "lobby");
  const ada = await enter(browser, gateway, "Ada", "lobby");
  await ada.setViewportSize({ width: 800, height: 880 });
  await say(grace, "What happens if I reload in the middle of an answer?");
  await say(ada, "Let me try.");
  await ada.waitForSelector("text=received by");
  await ada.click("#chat-ask");
  await words(ada, 15);
  await ada.reload();
  await words(ada, 35);
  await ada.mouse.move(0, 0);
  await picture(ada, repositoryFile("docs/tutorials/chat"));
}

async function labStates(browser, gateway, size) {
  const lab = await LabPage.open(browser, gateway.origin, "lab-states");
  const take = (state) => picture(lab.page, `${STATES}/${size}-lab-${state}`);
  await letFlow(lab, 4);
  await take("1-start");
  await Promise.all([
    lab.tour(1),
    lab.page.waitForResponse("**/stall").then(() => take("2-frozen")),
  ]);
  await take("3-caught-up");
  await lab.tour(2);
  await take("4-cut-off");
  await lab.tour(3);
  await take("5-sessions-lost");
  await lab.press("reload");
  await lab.page.locator(".reload:not([hidden])").scrollIntoViewIfNeeded();
  await take("6-reloaded");
  await lab.press("overflow");
  await lab.page.waitForSelector('#limits-plain[data-state="bad"]');
  await lab.judged();
  await lab.page.locator(".limits").evaluate((panel) => panel.scrollIntoView());
  await take("7-overflowed");
  await lab.page.click(".how summary");
  await lab.page.locator("footer").scrollIntoViewIfNeeded();
  await take("8-details");
  await lab.page.close();
}

async function chatStates(browser, gateway, size) {
  const page = await browser.page();
  const take = (state) => picture(page, `${STATES}/${size}-chat-${state}`);
  await page.goto(`${gateway.origin}/#chat`);
  await take("1-start");
  await page.click("#chat-enter");
  await page.waitForSelector('.room-state[data-open="true"]');
  await take("2-empty");
  const [other] = await Promise.all([
    page.waitForEvent("popup"),
    page.click("#chat-invite"),
  ]);
  await other.waitForSelector('.room-state[data-open="true"]');
  await say(other, "Where are you?");
  await say(page, "On the train. Here comes a tunnel.");
  await page.waitForSelector("text=received by");
  await Promise.all([
    page.waitForResponse("**/stall"),
    page.click("#chat-tunnel"),
  ]);
  await say(page, "Can you still hear me?");
  await take("3-tunnel");
  await page.click("#chat-ask");
  await words(page, 20);
  await take("4-answer");
  await page.reload();
  await words(page, 50);
  await take("5-reloaded");
  await page.click("#chat-kill");
  await page.waitForSelector('.answer[data-state="interrupted"]');
  await take("6-interrupted");
}

await mkdir(STATES, { recursive: true });
await scene("desktop", {}, forReadme);
await scene("desktop", {}, forGuide);
for (const size of Object.keys(SIZES)) {
  // Without durability the kill ends the sessions, so the pictures show a bad outcome too.
  await scene(size, { durability: "memory" }, async (browser, gateway) => {
    await labStates(browser, gateway, size);
    await chatStates(browser, gateway, size);
  });
}
