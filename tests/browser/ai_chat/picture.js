/** Takes the pictures of the AI chat for its README and the tutorial: `node ai_chat/picture.js`. */
import { writeFile } from "node:fs/promises";

import { repositoryFile } from "../../tools/js/processes.js";
import { Example } from "./example.js";

const VIEW = { viewport: { width: 1000, height: 620 }, deviceScaleFactor: 2 };

let cleanUp;
try {
  const example = await Example.start(
    { after: (action) => (cleanUp = action) },
    "examples/ai-chat/run",
  );
  const ada = await example.join("Ada", VIEW);
  const grace = await example.join("Grace");
  const linus = await example.join("Linus");
  await grace.ask("What if I reload in the middle of an answer?");
  await ada.page.waitForSelector('.answer[data-status="complete"]');
  await linus.type("And");
  await ada.ask("And what if the worker crashes?");
  await ada.page.waitForFunction(() =>
    document.body.textContent.includes("So everybody in the room sees one"),
  );
  // The answer must stand still for both pictures.
  process.kill(example.processes("scripted model")[0], "SIGSTOP");
  await ada.page.mouse.move(0, 0);

  const session = await ada.page.context().newCDPSession(ada.page);
  for (const colorScheme of ["light", "dark"]) {
    await ada.page.emulateMedia({ colorScheme });
    const clip = {
      x: 0,
      y: 0,
      ...VIEW.viewport,
      scale: VIEW.deviceScaleFactor,
    };
    const { data } = await session.send("Page.captureScreenshot", {
      format: "webp",
      quality: 90,
      clip,
    });
    await writeFile(
      repositoryFile(`docs/tutorials/ai-chat-${colorScheme}.webp`),
      Buffer.from(data, "base64"),
    );
  }
} finally {
  await cleanUp();
}
