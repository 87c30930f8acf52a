/** A page on the gateway's origin that loads only the TypeScript client. */
import { repositoryFile } from "../../tools/js/processes.js";

/** Opens the page at `origin`. In it, `openClient(name, options)` makes a client of the demo's hub, with a `sessionStore`. */
export async function openClientPage(browser, origin) {
  const page = await browser.page();
  const path = repositoryFile("clients/typescript/dist/browser.js");
  await page.route(`${origin}/client.js`, (route) =>
    route.fulfill({ contentType: "text/javascript", path }),
  );
  await page.addInitScript(prepare);
  // A file of the gateway's own: Chromium would not let a made-up page reach loopback.
  await page.goto(`${origin}/licenses.txt`);
  return page;
}

/** Runs in the page, also after a reload. */
function prepare() {
  globalThis.openClient = async (name, options = {}) => {
    const { OncewireClient, sessionStore } = await import(
      `${location.origin}/client.js`
    );
    const getUrl = async () => {
      const headers = { "content-type": "application/json" };
      const response = await fetch("/demo/negotiate", {
        method: "POST",
        headers,
        body: JSON.stringify({ user: name }),
      });
      return (await response.json()).url;
    };
    return new OncewireClient({
      getUrl,
      store: sessionStore(name),
      ...options,
    });
  };
}
