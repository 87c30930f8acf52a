/** Takes the picture of the shop for the README and the tutorial: `node order_tracking/picture.js`. */
import { writeFile } from "node:fs/promises";

import { repositoryFile } from "../../tools/js/processes.js";
import { sleep, until } from "../../tools/js/waiting.js";
import { Shop } from "./shop.js";

const VIEW = { viewport: { width: 1100, height: 680 }, deviceScaleFactor: 2 };

let cleanUp;
try {
  const shop = await Shop.start(
    { after: (action) => (cleanUp = action) },
    "examples/order-tracking/run",
  );
  async function buy(name, item) {
    await shop.act(name, "order", item);
    await shop.act(name, "pay", shop.lastOrder(name).id);
  }
  await buy("Grace", "Margherita");
  await until(
    "the delivery",
    () => shop.lastOrder("Grace").status === "delivered",
  );
  const dana = await shop.signIn("Dana", { ...VIEW, reducedMotion: "reduce" });
  await shop.signIn("Sam");
  await buy("Ada", "Ramen");
  await buy("Linus", "Falafel");
  await shop.act("Grace", "order", "Pad thai");
  await sleep(9_000);
  await dana.page.mouse.move(0, 0);

  const session = await dana.page.context().newCDPSession(dana.page);
  const clip = { x: 0, y: 0, ...VIEW.viewport, scale: VIEW.deviceScaleFactor };
  const { data } = await session.send("Page.captureScreenshot", {
    format: "webp",
    quality: 90,
    clip,
  });
  await writeFile(
    repositoryFile("docs/tutorials/order-tracking.webp"),
    Buffer.from(data, "base64"),
  );
} finally {
  await cleanUp();
}
