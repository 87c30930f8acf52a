/** Applications that use `oncewire-client/react` and `oncewire-client/ai`, with a server and a worker as the guide describes them. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { createRequire } from "node:module";
import path from "node:path";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { installClient } from "../../../clients/typescript/test/support/install.js";
import { Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { fetchRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "./browser.js";

export const ROOM = "room.1";

export const PACKAGES = repositoryFile("tests/browser/react/node_modules");
const CLIENT = repositoryFile("clients/typescript");

const require = createRequire(
  repositoryFile("tests/browser/react/package.json"),
);

const CONFIG = `
[[hubs."chat".history]]
groups = "room.**"
messages_max = 200
[[hubs."chat".presence]]
groups = "room.**"
`;

/** Stands in for npm: the client is there already, and other packages must be among those of the tests. */
const NPM = `case "$*" in
"init -y" | "ci --prefix ../oncewire/clients/typescript" | "install ./client.tgz") ;;
"pack --silent ../oncewire/clients/typescript") echo client.tgz ;;
install*) shift; for package; do [ -d "${PACKAGES}/$package" ]; ln -s "${PACKAGES}/$package" node_modules/; done ;;
*) exit 1 ;;
esac`;

/** Gives the reader of a tutorial `npm`, `npx` and the client. */
export async function provideNpm(reader) {
  await reader.command("npm", NPM);
  await reader.command(
    "npx",
    `command=$1; shift; exec "${PACKAGES}/.bin/$command" "$@"`,
  );
  await installClient(reader.folder);
}

/** A folder that has the client, and finds the other packages above it. */
export async function applicationFolder(t) {
  const folder = await mkdtemp(
    repositoryFile("tests/browser/react/application-"),
  );
  t.after(() => rm(folder, { recursive: true, force: true, maxRetries: 10 }));
  await installClient(folder);
  return folder;
}

/** Bundles an application's files, the first of which is its entry point. */
export async function bundleFiles(t, files, alias = {}) {
  const folder = await applicationFolder(t);
  for (const [name, text] of Object.entries(files))
    await writeFile(path.join(folder, name), text);
  const options = {
    absWorkingDir: folder,
    entryPoints: Object.keys(files).slice(0, 1),
    bundle: true,
    jsx: "automatic",
    alias,
    write: false,
  };
  return (await require("esbuild").build(options)).outputFiles[0].text;
}

/** Bundles `react/page.jsx` with React's development build. The client's own folder has version 6 of the AI SDK. */
async function bundlePage(t, aiVersion) {
  const page = await readFile(repositoryFile("tests/browser/react/page.jsx"));
  const older = (name) => [name, path.join(CLIENT, "node_modules", name)];
  const alias =
    aiVersion === 6
      ? Object.fromEntries([
          older("ai"),
          older("@ai-sdk/react"),
          ["react", path.join(PACKAGES, "react")],
        ])
      : {};
  return bundleFiles(t, { "page.jsx": page }, alias);
}

const bundles = new Map();

export class Scene {
  /** The bodies of the requests to `/api/chat/stop`. */
  stops = [];
  /** A path that is in here gets 503. */
  broken = new Set();
  /** While this is true, pages wait for their client URLs. */
  holdsUrls = false;
  /** The roles in the pages' tokens. While this is `null`, they get 403. */
  roles = [
    "webpubsub.joinLeaveGroups.room.**",
    "webpubsub.joinLeaveGroup.plain",
  ];
  /** A function that the server awaits with the body of each question, before it publishes that. */
  beforeQuestion = () => {};
  /** While this is true, the server publishes a question, and then answers with 503. */
  losesResponses = false;
  /** The UI chunks with which `/api/sdk` answers the SDK's own transport. */
  sdkChunks = [];

  static async start(
    t,
    { aiVersion = 7, isStored = false, protocol, toml = CONFIG } = {},
  ) {
    const scene = new Scene();
    const guests = [];
    t.after(() => Promise.all(guests.map((leave) => leave())));
    if (!bundles.has(aiVersion))
      bundles.set(aiVersion, await bundlePage(t, aiVersion));
    scene.gateway = await Gateway.start(t, { toml, disk: true });
    await scene.rest("PUT", "subscriptions/answers", {
      groups: ["questions"],
      ackWaitSeconds: 600,
      backoffSeconds: [0],
    });
    const server = scene.#routes(bundles.get(aiVersion)).listen(0, "127.0.0.1");
    await once(server, "listening");
    t.after(() => server.close().closeAllConnections());
    scene.origin = `http://127.0.0.1:${server.address().port}`;
    scene.browser = await Browser.launch(
      { welcome: (leave) => guests.push(leave) },
      { breaksConnections: true, refusals: [403, 503] },
    );
    await scene.browser.context.addInitScript(
      (options) => Object.assign(globalThis, options),
      { isStored, protocol },
    );
    return scene;
  }

  /** Opens a page that renders `calls`. `page.again()` reloads it. */
  async open(user, calls) {
    const page = await this.browser.page();
    page.show = (...args) => page.evaluate((args) => show(...args), args);
    page.again = async () => {
      await page.goto(this.origin);
      await page.show(user, calls);
      await page.waitForFunction(
        (names) =>
          names.every((name) => results[name] && !results[name].isLoading),
        Object.keys(calls),
      );
    };
    /** Waits until a function in the page returns `expected`. */
    page.expect = async (read, expected) => {
      let actual;
      const isThere = async () =>
        JSON.stringify((actual = await page.evaluate(read))) ===
        JSON.stringify(expected);
      await until(String(read), isThere).catch(() =>
        assert.deepEqual(actual, expected),
      );
    };
    await page.again();
    return page;
  }

  async rest(method, route, json, allowed = []) {
    const { status, body } = await fetchRest(
      this.gateway,
      method,
      `chat/${route}`,
      { json },
    );
    assert.ok(
      status < 300 || allowed.includes(status),
      `${route}: ${status} ${JSON.stringify(body)}`,
    );
    return body;
  }

  /** Publishes JSON values to the room in one transaction. */
  publish(...values) {
    return this.rest("POST", ":transaction", {
      messages: values.map((data) => ({ group: ROOM, dataType: "json", data })),
    });
  }

  /** Returns a function that appends texts to a stream, and returns the gateway's response. */
  writer(id, lease = {}) {
    let from = 1;
    return (texts, more = {}) => {
      const body = {
        from,
        parts: texts.map((data) => ({ dataType: "text", data })),
        ...lease,
        ...more,
      };
      from += texts.length;
      return this.rest(
        "POST",
        `groups/${ROOM}/streams/${id}/:append`,
        body,
        [409],
      );
    };
  }

  /** Takes the next job. `lose` ends its lease. */
  async job() {
    const { data, delivery } = await until(
      "a job",
      async () =>
        (await this.rest("POST", "subscriptions/answers/:pull")).value[0],
    );
    const lose = () =>
      this.rest("POST", "subscriptions/answers/:settle", {
        delivery: delivery.id,
        outcome: "abandon",
      });
    return {
      data,
      lose,
      write: this.writer(data.answerId, {
        subscription: "answers",
        delivery: delivery.id,
      }),
    };
  }

  completed(count) {
    return until(
      `${count} completed jobs`,
      async () =>
        (await this.rest("GET", "subscriptions/answers")).completed === count,
    );
  }

  hasMembers(count) {
    return until(
      `${count} members`,
      async () =>
        (await this.rest("GET", `groups/${ROOM}/connections`)).value.length ===
        count,
    );
  }

  /** Ends the pages' sessions, as a sleep past their retention does, and lets them open new ones after `meanwhile`. */
  async sleep(meanwhile) {
    this.holdsUrls = true;
    await serviceOf(this.gateway).closeAllConnections();
    await this.hasMembers(0);
    await meanwhile();
    this.holdsUrls = false;
  }

  /** Returns the URL of a client that may publish, and take jobs. */
  async workerUrl(userId) {
    const { url } = await serviceOf(this.gateway).getClientAccessToken({
      userId,
      roles: ["webpubsub.sendToGroup", "oncewire.subscribe"],
    });
    return url;
  }

  async publisher(t, userId) {
    const url = await this.workerUrl(userId);
    const client = new OncewireClient({ getUrl: () => url });
    t.after(() => client.close({ graceSeconds: 0 }));
    await client.start();
    return client;
  }

  get hub() {
    return new Hub("chat", this.gateway.connectionString, {
      retrySeconds: 240,
    });
  }

  clientUrl(user) {
    return this.hub.clientUrl({ user, roles: this.roles });
  }

  #routes(script) {
    const express = require("express");
    const app = express().use(express.json());
    app.use((request, response, next) =>
      this.broken.has(request.path) ? response.sendStatus(503) : next(),
    );
    app.get("/", (_, response) =>
      response.send(
        '<!doctype html><link rel="icon" href="data:,"><div id="root"></div><script src="page.js"></script>',
      ),
    );
    app.get("/page.js", (_, response) => response.type("js").send(script));
    app.post("/api/url", async ({ query }, response) => {
      await until("the release of the URLs", () => !this.holdsUrls);
      if (!this.roles) return response.sendStatus(403);
      response.send(await this.clientUrl(query.user));
    });
    app.get("/api/history", async ({ query }, response) =>
      response.json(
        await this.rest(
          "GET",
          `groups/${ROOM}/messages?last=4&before=${query.before}`,
        ),
      ),
    );
    app.post("/api/chat", async ({ body }, response) => {
      await this.beforeQuestion(body);
      const { chatId, answerId, message } = body;
      const [userId] = answerId.split(":");
      const question = {
        group: chatId,
        dataType: "json",
        data: { type: "question", answerId, userId, message },
      };
      await this.rest("POST", ":transaction", {
        messages: [
          question,
          { group: "questions", dataType: "json", data: body },
        ],
      });
      response.sendStatus(this.losesResponses ? 503 : 200);
    });
    app.post("/api/sdk", (_, response) => {
      const events = this.sdkChunks.map(
        (chunk) => `data: ${JSON.stringify(chunk)}\n\n`,
      );
      response.type("text/event-stream").send(events.join(""));
    });
    app.post("/api/chat/stop", async ({ body }, response) => {
      await this.publish({ type: "stop", answerId: body.answerId });
      await this.rest(
        "POST",
        `groups/${body.chatId}/streams/${body.answerId}/:cancel?pendingSeconds=3600`,
        undefined,
        [404],
      );
      this.stops.push(body);
      response.end();
    });
    return app;
  }
}
