/** The authentication guide's routes, and the React guide's `getUrl`, with a browser's cache or a service worker between them. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile, writeFile } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";
import { pathToFileURL } from "node:url";

import { Gateway } from "../../tools/js/gateway.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Browser } from "../support/browser.js";
import { applicationFolder } from "../support/react.js";

const GUIDE = docsPage("docs/basics/authentication.md");
const ROUTE = GUIDE.block("js", "currentUser, rolesOf");
const LOGOUT = GUIDE.block("js", "endLogin");
const [GET_URL] = docsPage("docs/clients/oncewire-react.md")
  .block("jsx", "OncewireProvider")
  .match(/^const getUrl = .*$/m);
const PLAIN_GET_URL = 'const getUrl = () => fetch("/api/url");';
const NO_STORE_GET_URL =
  'const getUrl = () => fetch("/api/url", { cache: "no-store" });';

/** Answers each GET from its cache if it can, whatever the headers say, as Workbox's `CacheFirst` does. */
const SERVICE_WORKER = `async function cacheFirst(request) {
    const cache = await caches.open("all");
    if (!(await cache.match(request))) await cache.add(request);
    return cache.match(request);
  }
  onfetch = (event) => {
    if (event.request.method === "GET") event.respondWith(cacheFirst(event.request));
  };`;

const USERS = `export const session = {};
  export const currentUser = async () => session.user;
  export const endLogin = async () => delete session.user;
  export const rolesOf = async () => ["webpubsub.joinLeaveGroup"];`;

const pageWith = (getUrl) => `<!doctype html>
  <link rel="icon" href="data:,">
  <script type="module">
    import { OncewireClient } from "/client.js";
    ${getUrl}
    window.client = new OncewireClient({ getUrl });
    window.errors = [];
    window.renewals = 0;
    client.on("error", (error) => errors.push(error.name));
    client.on("renewed", () => renewals++);
    window.outcome = await client.start().then(() => client.userId, (error) => error.name);
  </script>`;

async function importRoute(t, gateway) {
  const folder = await applicationFolder(t);
  await writeFile(path.join(folder, "route.mjs"), ROUTE);
  await writeFile(path.join(folder, "logout.mjs"), LOGOUT);
  await writeFile(path.join(folder, "users.mjs"), USERS);
  process.env.ONCEWIRE_CONNECT = gateway.connectionString;
  const load = (name) => import(pathToFileURL(path.join(folder, name)));
  const { POST: logOut } = await load("logout.mjs");
  return { logOut, ...(await load("route.mjs")), ...(await load("users.mjs")) };
}

test("the guides' token route in a page", async (t) => {
  const gateway = await Gateway.start(t);
  const { POST, session, logOut } = await importRoute(t, gateway);
  const client = await readFile(
    repositoryFile("clients/typescript/dist/browser.js"),
  );
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, refusals: [403] },
  );

  /** Opens a page as Ada. Each has an origin, and so a cache, of its own. Playwright's `route` would turn that off. */
  async function open(t, getUrl, route) {
    const html = { headers: { "content-type": "text/html" } };
    const script = { headers: { "content-type": "text/javascript" } };
    const routes = {
      "/": () => new Response(pageWith(getUrl), html),
      "/client.js": () => new Response(client, script),
      "/worker.js": () => new Response(SERVICE_WORKER, script),
      "/api/url": route,
    };
    const elsewhere = () =>
      new Response('<link rel="icon" href="data:,">', html);
    const server = http.createServer(async ({ url }, response) => {
      const answer = await (routes[url] ?? elsewhere)();
      response.writeHead(answer.status, Object.fromEntries(answer.headers));
      response.end(await answer.text());
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close().closeAllConnections());
    session.user = { id: "ada", active: true };
    const page = await browser.page();
    t.after(() => page.close());
    await page.goto(`http://127.0.0.1:${server.address().port}/`);
    assert.equal(await outcomeOf(page), "ada");
    return page;
  }

  async function outcomeOf(page) {
    await page.waitForFunction(() => window.outcome);
    return page.evaluate(() => window.outcome);
  }

  async function withoutHeaders() {
    const answer = await POST();
    return new Response(answer.body, { status: answer.status });
  }

  for (const [name, getUrl, route, expected] of [
    ["the route's header", PLAIN_GET_URL, POST, "AccessDeniedError"],
    ["the page's POST", GET_URL, withoutHeaders, "AccessDeniedError"],
    // This shows that the browser does reuse a response.
    ["neither header nor POST", PLAIN_GET_URL, withoutHeaders, "ada"],
  ]) {
    await t.test(`Back after a sign-out, with ${name}`, async (t) => {
      const page = await open(t, getUrl, route);
      await page.goto(new URL("/goodbye", page.url()).href);
      session.user = undefined;
      await page.goBack();
      assert.equal(await outcomeOf(page), expected);
    });
  }

  for (const [name, getUrl, expected] of [
    ["the page's POST", GET_URL, "bob"],
    // This shows that a service worker does ignore `no-store`.
    ["a GET and no-store", NO_STORE_GET_URL, "ada"],
  ]) {
    await t.test(
      `Bob after Ada, with a service worker and ${name}`,
      async (t) => {
        const page = await open(t, getUrl, POST);
        await page.evaluate(async () => {
          await navigator.serviceWorker.register("/worker.js");
          await navigator.serviceWorker.ready;
        });
        await page.reload();
        assert.equal(await outcomeOf(page), "ada");
        session.user = { id: "bob", active: true };
        await page.reload();
        assert.equal(await outcomeOf(page), expected);
      },
    );
  }

  await t.test("a sign-out stops the user's other tabs", async (t) => {
    const page = await open(t, GET_URL, POST);
    await logOut();
    await page.waitForFunction(() => client.status === "closed");
    assert.deepEqual(await page.evaluate(() => errors), ["AccessDeniedError"]);
  });

  await t.test("a firewall's 403, as the tab is shown again", async (t) => {
    const answers = [];
    const page = await open(t, GET_URL, () => answers.pop() ?? POST());
    const before = await page.evaluate(() => client.connectionId);
    const headers = { "content-type": "text/html" };
    answers.push(new Response("<h1>Blocked</h1>", { status: 403, headers }));
    await page.evaluate(() =>
      document.dispatchEvent(new Event("visibilitychange")),
    );
    await page.waitForFunction(() => renewals || client.status === "closed");
    assert.deepEqual(await page.evaluate(() => [client.connectionId, errors]), [
      before,
      ["Error"],
    ]);
  });
});
