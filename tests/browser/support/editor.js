/** A shared editor that consists of the samples in "A snapshot, plus the changes since", with its gateway and worker. */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import path from "node:path";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { Gateway } from "../../tools/js/gateway.js";
import { page as docsPage } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { startCommand } from "../../tools/js/processes.js";
import { ProxyProcess } from "../../tools/js/proxy.js";
import { fetchRest } from "../../tools/js/service.js";
import { until, within } from "../../tools/js/waiting.js";
import { Browser } from "./browser.js";
import { applicationFolder, bundleFiles } from "./react.js";

export const GROUP = "doc.1";

export const guide = docsPage("docs/guides/live-data.md");

/** A letter goes to a random place, and Backspace deletes the user's last one. The rest only records what happens. */
const PAGE = `import { OncewireClient } from "oncewire-client";
  import * as Y from "yjs";
  import { follow } from "./follow.js";

  const client = new OncewireClient({ getUrl: () => fetch("/api/url" + location.search), responseTimeoutMs: 1000 });
  const doc = new Y.Doc();
  const text = doc.getText();
  text.observe(() => (document.body.textContent = text.toString()));
  let letter;
  addEventListener("keydown", ({ key }) => {
    if (key === "Backspace") return text.delete(text.toString().lastIndexOf(letter), 1);
    letter = key;
    text.insert(Math.floor(Math.random() * (text.length + 1)), key);
  });

  const log = { published: [], resolved: 0, rejected: [], joins: [], lostSessions: [] };
  const unanswered = new Map();
  const publish = client.publish.bind(client);
  client.publish = (group, data) => {
    log.published.push(btoa(String.fromCharCode(...data.binary)));
    const result = publish(group, data);
    result.then(() => log.resolved++, (error) => log.rejected.push(error.name));
    return result;
  };
  const group = client.group.bind(client);
  client.group = (name, options) => {
    const handle = group(name, options);
    handle.ready.then(({ complete }) => log.joins.push(complete ? "complete" : "incomplete"), ({ code }) => log.joins.push(code));
    return handle;
  };
  client.on("frame", ({ frame }) => {
    if (frame.type === "sendToGroup") unanswered.set(frame.ackId, frame.data);
    if (frame.type === "ack") unanswered.delete(frame.ackId);
  });
  client.on("sessionLost", ({ connectionId }) => {
    log.lostSessions.push({ connectionId, unanswered: [...unanswered.values()] });
    unanswered.clear();
  });
  const encode = (data) => (typeof data === "string" ? data : btoa(String.fromCharCode(...data)));
  globalThis.report = () => ({
    ...log,
    lostSessions: log.lostSessions.map((session) => ({ ...session, unanswered: session.unanswered.map(encode) })),
    unanswered: [...unanswered.values()].map(encode),
    status: client.status,
    connectionId: client.connectionId,
  });
  client.start().then(() => follow(client, "${GROUP}", doc));`;

const SERVER = `import express from "express";
  import { Hub } from "oncewire-client/server";
  import * as Y from "yjs";
  import { load } from "./database.mjs";
  import { snapshots } from "./snapshots.mjs";

  const hub = new Hub("chat");
  const roles = ["webpubsub.joinLeaveGroup.${GROUP}", "webpubsub.sendToGroup.${GROUP}"];
  const app = express().use(snapshots);
  app.get("/api/url", async ({ query }, response) => {
    const granted = query.user === "viewer" ? roles.slice(0, 1) : roles;
    response.send(await hub.clientUrl({ ...query, roles: granted }));
  });
  app.get("/saved", (_, response) => {
    const { state, position } = load("${GROUP}");
    const doc = new Y.Doc();
    Y.applyUpdate(doc, state);
    response.json({ text: doc.getText().toString(), position });
  });
  app.get("/", (_, response) => response.send('<!doctype html><link rel="icon" href="data:,"><body><script src="page.js"></script>'));
  app.use(express.static("."));
  app.listen(process.env.PORT, "127.0.0.1");`;

export class Editor {
  /** What the workers have written to stderr. */
  workerErrors = [];
  #cleanups = [];

  /** Starts everything but pages. `historyMax` replaces the guide's number of kept messages. */
  static async start(t, { historyMax } = {}) {
    const editor = new Editor();
    t.after(async () => {
      const outcomes = await Promise.allSettled(
        editor.#cleanups.map((cleanup) => cleanup()),
      );
      for (const { reason } of outcomes) assert.ifError(reason);
    });
    let history = guide.block("toml");
    if (historyMax) history = history.replace("10000", historyMax);
    const toml = `session_retention_seconds = 1\n${history}`;
    editor.gateway = await Gateway.start(t, { toml, disk: true });
    editor.hub = new Hub("chat", editor.gateway.connectionString, {
      retrySeconds: 180,
    });
    editor.#cleanups.push(() => editor.hub.close());
    editor.proxies = ProxyProcess.start(t);
    await editor.#install(t);
    await editor.#startServer();
    editor.startWorker();
    await until("the subscription", async () => {
      const subscriptions = await editor.hub.listSubscriptions();
      return subscriptions[0]?.workers === 1;
    });
    editor.browser = await Browser.launch(
      { welcome: (leave) => editor.#cleanups.push(leave) },
      { breaksConnections: true },
    );
    return editor;
  }

  async #install(t) {
    this.folder = await applicationFolder(t);
    const apply = guide.block("js", "function apply(");
    const files = {
      "apply.mjs": apply,
      "database.mjs": guide.block("js", "CREATE TABLE"),
      // With the default, each killed worker would cost the test 30 s.
      "worker.mjs": guide
        .block("js", "client.work")
        .replace("ordered: true", "$&, ackWaitSeconds: 2, backoffSeconds: [0]"),
      "snapshots.mjs": guide.block("js", "Router"),
      "server.mjs": SERVER,
      "page.js": await bundleFiles(t, {
        "page.js": PAGE,
        "apply.mjs": apply,
        "follow.js": guide.block("js", "function follow"),
      }),
    };
    for (const [name, text] of Object.entries(files))
      await writeFile(path.join(this.folder, name), text);
  }

  async #startServer() {
    const port = await freePort();
    this.origin = `http://127.0.0.1:${port}`;
    this.run(["server.mjs"], console.error, { PORT: port });
    await until("the server", () => this.saved().catch(() => false));
  }

  /** Runs Node.js in the application's folder. Returns the function that kills it. */
  run(args, onLine, env = {}) {
    const { child, ended } = startCommand(process.execPath, args, {
      cwd: this.folder,
      env: { ONCEWIRE_CONNECT: this.gateway.connectionString, ...env },
      onLine: (_, line) => onLine(line),
    });
    const kill = async () => {
      child.kill("SIGKILL");
      await within("the end of a killed process", ended);
    };
    this.#cleanups.push(kill);
    return kill;
  }

  startWorker() {
    this.killWorker = this.run(["worker.mjs"], (line) =>
      this.workerErrors.push(line),
    );
  }

  /** The text and the position in the database. */
  async saved() {
    return (await fetch(`${this.origin}/saved`)).json();
  }

  /** Opens a page, whose sockets go through a proxy of its own. */
  async open(user) {
    const link = await this.proxies.open(this.gateway);
    const page = await this.browser.page();
    const query = new URLSearchParams({ user, endpoint: link.endpoint });
    await page.goto(`${this.origin}/?${query}`);
    const person = new Person(user, page, link);
    await person.waitFor("a join", ({ joins }) => joins.length > 0);
    return person;
  }

  /** Joins the group outside the browser. `from(user)` returns that user's updates so far, in base64. */
  async addMember() {
    const roles = [`webpubsub.joinLeaveGroup.${GROUP}`];
    const client = new OncewireClient({
      getUrl: () => this.hub.clientUrl({ roles }),
    });
    this.#cleanups.push(() => client.close());
    await client.start();
    const handle = client.group(GROUP);
    await handle.ready;
    const messages = [];
    const read = async () => {
      for await (const message of handle) messages.push(message);
    };
    void read();
    const from = (user) =>
      messages
        .filter(({ fromUserId }) => fromUserId === user)
        .map(({ data }) => Buffer.from(data.binary).toString("base64"));
    return { from };
  }

  async hasSession(connectionId) {
    const response = await fetchRest(
      this.gateway,
      "HEAD",
      `chat/connections/${connectionId}`,
    );
    return response.status !== 404;
  }

  /** Waits until these pages show the same text, which has exactly the letters that `authors` have left. Returns it. */
  async agree(people, authors = people) {
    const expected = authors.map(({ letters }) => letters).join("");
    const sorted = (text) => [...text].sort().join("");
    let texts;
    const isEqual = async () => {
      texts = await Promise.all(people.map((person) => person.text()));
      const isWhole = sorted(texts[0]) === sorted(expected);
      return isWhole && texts.every((text) => text === texts[0]);
    };
    await until("equal pages", isEqual).catch((error) =>
      assert.fail(`${error.message}: ${texts} are not ${expected}`),
    );
    return texts[0];
  }

  /** Like `agree`, and waits until the database has that text too. */
  async agreeWithDatabase(people, authors) {
    const text = await this.agree(people, authors);
    await until(
      `${text} in the database`,
      async () => (await this.saved()).text === text,
    );
  }
}

class Person {
  /** The letters that this person has typed and not deleted. Each is the first one of the name. */
  letters = "";

  constructor(name, page, link) {
    Object.assign(this, { name, page, link });
  }

  /** Presses this many keys. Every fifth is Backspace. */
  async type(count) {
    for (let number = 1; number <= count; number++) {
      const isDeleting = number % 5 === 0;
      await this.page.keyboard.press(isDeleting ? "Backspace" : this.name[0]);
      if (isDeleting) this.letters = this.letters.slice(1);
      else this.letters += this.name[0];
    }
  }

  text() {
    return this.page.evaluate(() => document.body.textContent);
  }

  /** What the page has recorded. */
  report() {
    return this.page.evaluate(() => report());
  }

  /** Waits until the page's report meets a condition, and returns it. */
  waitFor(what, condition) {
    return until(`${what} of ${this.name}`, async () => {
      const report = await this.report();
      return (await condition(report)) && report;
    });
  }

  /** Waits until the page is connected, and all its publishes have an outcome. Fails if one was rejected. */
  async settled() {
    const report = await this.waitFor(
      "the acks",
      ({ status, published, resolved, rejected }) =>
        status === "connected" &&
        resolved + rejected.length === published.length,
    );
    assert.deepEqual(report.rejected, [], `publishes of ${this.name}`);
    return report;
  }
}
