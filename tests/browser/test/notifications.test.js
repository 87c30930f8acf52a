/** The tutorial "In-app notifications", with its own code and commands. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { Reader } from "../../tools/js/reader.js";
import { until, within } from "../../tools/js/waiting.js";
import { Link } from "../order_tracking/link.js";
import { Browser } from "../support/browser.js";
import { provideNpm } from "../support/react.js";

const tutorial = docsPage("docs/tutorials/notifications.md");
const CLIENT = repositoryFile("clients/python");

/** Stands in for `python3 -m venv`, with the packages that the Python client's tests have installed. */
const PYTHON = `[ "$*" = "-m venv .venv" ]
mkdir -p .venv/bin
cat > .venv/bin/python <<'END'
#!/bin/sh
PYTHONPATH="${CLIENT}" exec "${CLIENT}/.venv/bin/python" "$@"
END
cat > .venv/bin/pip <<'END'
#!/bin/sh
[ "$*" = "install ../oncewire/clients/python fastapi uvicorn" ]
END
chmod +x .venv/bin/*`;

class Application {
  static async install(t) {
    const application = new Application();
    const reader = await Reader.start(t);
    await provideNpm(reader);
    await reader.command("python3", PYTHON);
    await reader.run(tutorial.block("sh", "npm install")).done();
    await reader.paste("database.py", tutorial.block("python", "sqlite3"));
    await reader.paste("server.py", tutorial.block("python", "FastAPI"));
    await reader.paste("inbox.js", tutorial.block("js", "OncewireClient"));
    await reader.paste("page.js", tutorial.block("js", "createApp"));
    application.reader = reader;
    application.port = await freePort();
    application.origin = `http://127.0.0.1:${application.port}`;
    return application;
  }

  /** Starts the server, for `gateway` or else for `oncewire dev`. */
  async start(gateway) {
    let commands = tutorial.block("sh", "server:app");
    commands = commands.replace("3000", this.port);
    if (gateway) {
      commands = commands.replace(/Endpoint=[^"]*/, gateway.connectionString);
    }
    this.server = this.reader.run(commands);
    const { child, errors } = this.server;
    await until("the server", () => {
      assert.equal(child.exitCode, null, errors.join("\n"));
      return errors.some((line) => line.includes("Uvicorn running"));
    });
  }

  async kill() {
    process.kill(-this.server.child.pid, "SIGKILL");
    await within("the server's end", this.server.ended);
  }

  async notify(user, text) {
    const command = tutorial
      .block("sh", "notify(")
      .replace("ada", user)
      .replace("Your order has shipped", text);
    await this.reader.run(command).done();
  }

  async open(browser, user) {
    const page = await browser.page();
    await page.goto(`${this.origin}/?user=${user}`);
    return page;
  }
}

function launch(t, options) {
  return Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, refusals: [404], ...options },
  );
}

/** Waits until each page shows these notifications as unread, and compares its badge. */
async function expectUnread(pages, texts) {
  for (const page of pages) {
    const unread = page.locator("li:has(button) span");
    await until(
      `the unread notifications ${texts}`,
      async () => (await unread.allTextContents()).join() === texts.join(),
    );
    const badge = await page.getByRole("status").textContent();
    assert.equal(badge, String(texts.length));
  }
}

test("a user's tabs agree, also after kills, and other users see and change nothing", async (t) => {
  const browser = await launch(t);
  const application = await Application.install(t);
  const { reader, origin } = application;
  const killGateway = await reader
    .run(tutorial.block("sh", "oncewire dev"))
    .printed(/^kill -9 \d+$/);
  await application.start();
  await application.notify("ada", "one");
  const tabs = [
    await application.open(browser, "ada"),
    await application.open(browser, "ada"),
  ];
  await expectUnread(tabs, ["one"]);

  const answer = await fetch(`${origin}/api/url?user=bob`, { method: "POST" });
  const url = await answer.text();
  const bob = await JsonClient.connect(t, url);
  bob.send({ type: "joinGroup", group: "inbox.ada", ackId: 1 });
  assert.equal((await bob.ack(1)).error.name, "Forbidden");
  await bob.close();
  const markAll = `${origin}/api/read?user=bob&first=0&last=9`;
  assert.ok((await fetch(markAll, { method: "POST" })).ok);
  await application.notify("bob", "for Bob");
  await application.notify("ada", "two");
  await expectUnread(tabs, ["two", "one"]);

  await tabs[0].getByText("Mark as read").first().click();
  await expectUnread(tabs, ["one"]);

  await application.kill();
  await tabs[1].getByText("Mark all as read").click();
  await tabs[1].getByText("Trying again").waitFor();
  await application.notify("ada", "three");
  await reader.runPrinted(killGateway).done();
  await application.start();
  await expectUnread(tabs, ["three"]);
  assert.deepEqual(tutorial.leftOut(), []);
});

test("without history, a page catches up after a change during a load, and after losing its session and token", async (t) => {
  const link = await Link.open();
  const browser = await launch(t, { proxy: link.proxy });
  const gateway = await Gateway.start(t);
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  const application = await Application.install(t);
  await application.start(gateway);
  const page = await browser.page();
  let changes = 0;
  page.on("websocket", (socket) => {
    socket.on("framereceived", ({ payload }) => {
      if (payload.includes('"changed"')) changes++;
    });
  });
  await page.goto(`${application.origin}/?user=ada`);
  await until("the join", async () => {
    const { value } = await hub.request("GET", "groups/inbox.ada/connections");
    return value.length > 0;
  });

  // Hold back the response that has the first notification, until the page has heard of the second.
  let isHeld = false;
  await page.route("**/api/inbox?*", async (route) => {
    const json = await (await fetch(route.request().url())).json();
    if (json.unread === 1) {
      isHeld = true;
      await until("the second change", () => changes >= 2);
    }
    await route.fulfill({ json });
  });
  await application.notify("ada", "one");
  await until("the load", () => isHeld && changes > 0);
  await application.notify("ada", "two");
  await expectUnread([page], ["two", "one"]);
  await page.unrouteAll({ behavior: "wait" });

  // After hours offline, the session has ended and the token is no longer valid.
  link.cut();
  await hub.request("POST", "users/ada/:closeConnections");
  await hub.revokeTokens("ada");
  const url = await hub.clientUrl({ groups: ["inbox.ada"] });
  const observer = await JsonClient.connect(t, url);
  await observer.connected();
  await application.notify("ada", "three");
  await observer.received("message", 1);
  const markFirst = `${application.origin}/api/read?user=ada&first=1&last=1`;
  await fetch(markFirst, { method: "POST" });
  await observer.received("message", 2);
  await observer.close();
  link.restore();
  await expectUnread([page], ["three", "two"]);
});

test("a page that may not read its group goes on saying so after a load", async (t) => {
  const browser = await launch(t);
  const gateway = await Gateway.start(t);
  const hub = new Hub("chat", gateway.connectionString);
  const application = await Application.install(t);
  await application.start(gateway);
  await application.notify("ada", "one");
  const page = await browser.page();
  const alert = page.getByRole("alert");
  const body = await hub.clientUrl({ user: "ada" });
  await page.route("**/api/url?*", (route) => route.fulfill({ body }));
  await page.route("**/api/inbox?*", async (route) => {
    await alert.filter({ hasText: "Forbidden" }).waitFor();
    await route.continue();
  });

  await page.goto(`${application.origin}/?user=ada`);
  await expectUnread([page], ["one"]);
  assert.match((await alert.allTextContents()).join(), /Forbidden/);
});
