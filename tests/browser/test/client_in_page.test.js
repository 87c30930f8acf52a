/** The TypeScript client in the life of a page: sign-ins, components, reloads, sleep, and browsers that lack something. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { test } from "node:test";

import { Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { ProxyProcess } from "../../tools/js/proxy.js";
import { fetchRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "../support/browser.js";

const CONFIG = `
session_retention_seconds = 600
[[hubs."chat".history]]
groups = "**"
[[hubs."chat".presence]]
groups = "**"
`;
const ROLES = [
  "webpubsub.joinLeaveGroup",
  "webpubsub.sendToGroup",
  "oncewire.subscribe",
];

const numbers = (count) =>
  Array.from({ length: count }, (_, index) => index + 1);

/** Serves an empty page, the client, and a client URL for the claims in a request's query. Returns the origin. */
async function serveApplication(t, via) {
  const client = await readFile(
    repositoryFile("clients/typescript/dist/browser.js"),
  );
  const server = createServer(async (request, response) => {
    const { pathname, searchParams } = new URL(request.url, "http://page");
    if (pathname === "/client.js")
      return response.setHeader("content-type", "text/javascript").end(client);
    if (pathname !== "/url")
      return response
        .setHeader("content-type", "text/html")
        .end("<!doctype html>");
    const { url } = await serviceOf(via).getClientAccessToken({
      roles: ROLES,
      ...JSON.parse(searchParams.get("claims")),
    });
    response.end(url);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return `http://127.0.0.1:${server.address().port}`;
}

/** Runs in each page. `open` makes `client`, whose events go to `events`. `collect` reads an iterable into an array. */
function prepare() {
  globalThis.events = { error: [], gap: [], disconnected: [] };
  globalThis.load = async () =>
    (globalThis.library = await import(`${location.origin}/client.js`));
  globalThis.make = ({ isStored, ...claims } = {}) => {
    const getUrl = async () =>
      (
        await fetch(
          `/url?${new URLSearchParams({ claims: JSON.stringify(claims) })}`,
        )
      ).text();
    globalThis.client = new library.OncewireClient({
      getUrl,
      store: isStored ? library.sessionStore("page") : undefined,
    });
    for (const name of Object.keys(events))
      client.on(name, (event) => events[name].push(event));
    return client;
  };
  globalThis.connect = (options) => load().then(() => make(options).start());
  globalThis.collect = (iterable) => {
    const items = [];
    void (async () => {
      for await (const item of iterable) items.push(item);
    })();
    return items;
  };
}

test("the client in a page", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const proxy = await ProxyProcess.start(t).open(gateway);
  const origin = await serveApplication(t, proxy);
  const browser = await Browser.launch(
    { welcome: (leave) => t.after(leave) },
    { breaksConnections: true, hasBackForwardCache: true },
  );
  const service = serviceOf(gateway);

  const rest = async (method, path, json) =>
    (await fetchRest(gateway, method, `chat/${path}`, { json })).body;
  const membersOf = async (group) =>
    (await rest("GET", `groups/${group}/connections`)).value;
  const hasMembers = (group, count) =>
    until(
      `${count} members of ${group}`,
      async () => (await membersOf(group)).length === count,
    );
  async function send(group, values) {
    for (const value of values) await service.group(group).sendToAll({ value });
  }
  const valuesOf = (page, name) =>
    page.evaluate(
      (name) => globalThis[name].map(({ data }) => data.json.value),
      name,
    );
  const waitForValue = (page, name, value) =>
    page.waitForFunction(
      ([name, value]) => globalThis[name].at(-1)?.data.json.value === value,
      [name, value],
    );

  /** Runs a test with a new tab. `before` runs in the page before each load. */
  const inTab = (name, body, before) =>
    t.test(name, async (t) => {
      const page = await browser.page();
      t.after(() => page.close());
      await page.addInitScript(prepare);
      if (before) await page.addInitScript(before);
      await page.goto(origin);
      await body(page);
    });

  /** Ends the page's session while it has no socket, as a long sleep does. */
  async function sleep(page, meanwhile) {
    await proxy.refuse();
    await proxy.strike("cut_rst");
    await page.waitForFunction(() => events.disconnected.length > 0);
    await service.closeConnection(
      await page.evaluate(() => client.connectionId),
    );
    await meanwhile();
    await proxy.refuse(0);
    await page.waitForFunction(() => client.status === "connected");
  }

  const withoutLocks = () =>
    Object.defineProperty(navigator, "locks", { value: undefined });

  await inTab(
    "the next user of a tab gets nothing of the previous one's session",
    async (page) => {
      const signIn = (userId) =>
        page.evaluate(
          (userId) =>
            connect({ isStored: true, userId }).then(({ resumed, state }) => [
              resumed,
              state,
            ]),
          userId,
        );
      await signIn("ada");
      await page.evaluate(() =>
        client
          .join("private")
          .then(() =>
            client.publish("private", { text: "" }, { state: "secret" }),
          ),
      );
      await page.reload();
      assert.deepEqual(await signIn("ada"), [true, "secret"]);
      await page.reload();
      assert.deepEqual(await signIn("bob"), [false, undefined]);
      await hasMembers("private", 0);
    },
  );

  await inTab(
    "each of several readers gets every message, and the last one leaves",
    async (page) => {
      await page.evaluate(async () => {
        await connect({ userId: "ada" });
        globalThis.handles = ["left", "right", "right"].map((name) =>
          client.group(name),
        );
        [globalThis.left, globalThis.right, globalThis.alsoRight] =
          handles.map(collect);
        globalThis.watchers = await Promise.all([
          client.watch("right"),
          client.watch("right"),
        ]);
        await Promise.all(handles.map(({ ready }) => ready));
      });
      await Promise.all([
        send("left", numbers(20)),
        send("right", numbers(20)),
      ]);
      for (const name of ["left", "right", "alsoRight"]) {
        await waitForValue(page, name, 20);
        assert.deepEqual(await valuesOf(page, name), numbers(20));
      }
      await page.waitForFunction(() =>
        watchers.every(({ members }) => members.length === 1),
      );
      await page.evaluate(() => [
        handles[0].close(),
        handles[1].close(),
        watchers[0].close(),
      ]);
      await hasMembers("left", 0);
      await send("right", [21]);
      await waitForValue(page, "alsoRight", 21);
      await page.evaluate(() => handles[2].close());
      await page.waitForFunction(() => watchers[1].members.length === 0);
    },
  );

  await inTab(
    "a client can follow another at once, as in StrictMode",
    async (page) => {
      const outcome = await page.evaluate(async () => {
        await load();
        const mount = () => {
          make({ isStored: true }).group("strict");
          return client.start().then(
            () => "started",
            ({ name }) => name,
          );
        };
        const first = mount();
        void client.close();
        const second = await mount();
        void client.close();
        return [await first, second, await mount()];
      });
      assert.deepEqual(outcome, ["ClosedError", "started", "started"]);
      await hasMembers("strict", 1);
    },
  );

  for (const [name, before] of [
    ["with", undefined],
    ["without", withoutLocks],
  ]) {
    await inTab(
      `a page that is reloaded in mid-answer shows all of it, ${name} Web Locks`,
      async (page) => {
        const [group, words] = [
          `answer-${name}`,
          numbers(300).map((number) => `${number} `),
        ];
        const append = (from, to) =>
          rest("POST", `groups/${group}/streams/s/:append`, {
            from,
            parts: words
              .slice(from - 1, to)
              .map((data) => ({ dataType: "text", data })),
            end: to === 300,
          });
        const show = async (group) => {
          const { resumed } = await connect({ isStored: true });
          globalThis.states = collect(
            client.group(group, { rewind: "10" }).streams(),
          );
          return resumed;
        };
        await page.evaluate(show, group);
        await append(1, 150);
        await page.waitForFunction(() => states.at(-1)?.text.endsWith("150 "));
        await page.reload();
        await append(151, 200);
        assert.equal(await page.evaluate(show, group), true);
        await append(201, 300);
        await page.waitForFunction(() => states.at(-1)?.status === "complete");
        const states = await page.evaluate(() => states);
        assert.equal(states.at(-1).text, words.join(""));
        assert.ok(
          states.every(({ attempt, truncated }) => attempt === 1 && !truncated),
        );
      },
      before,
    );
  }

  /** Opens a tab with a copy of the page's storage, as duplicating it does. */
  async function duplicate(page, before) {
    const entries = await page.evaluate(() => Object.entries(sessionStorage));
    const copy = await browser.page();
    for (const script of [prepare, before])
      if (script) await copy.addInitScript(script);
    await copy.goto(origin);
    await copy.evaluate(
      (entries) =>
        entries.forEach(([key, value]) => sessionStorage.setItem(key, value)),
      entries,
    );
    return copy;
  }
  const resumes = (page) =>
    page.evaluate(() =>
      connect({ isStored: true }).then(({ resumed }) => resumed),
    );
  const isDuplicate = (page) =>
    page.evaluate(() =>
      client
        .publish("tabs", { text: "yes" })
        .then(({ duplicate }) => duplicate),
    );

  /** Returns to the previous page, which must come from the back/forward cache. */
  async function goBack(page) {
    await page.evaluate(() => history.back());
    await until("the cached page", () =>
      page.evaluate(() => globalThis.isFirst).catch(() => false),
    );
  }

  for (const [name, before] of [
    ["with", undefined],
    ["without", withoutLocks],
  ]) {
    await inTab(
      `of two copies of a storage, only one continues its session, ${name} Web Locks`,
      async (page) => {
        await resumes(page);
        await page.reload();
        const copy = await duplicate(page, before);
        assert.deepEqual(
          [await resumes(copy), await isDuplicate(copy)],
          [true, false],
        );
        await copy.close();
        assert.deepEqual(
          [await resumes(page), await isDuplicate(page)],
          [false, false],
        );
      },
      before,
    );

    await inTab(
      `a copy does not take the session while the original reloads, ${name} Web Locks`,
      async (page) => {
        await resumes(page);
        const copy = await duplicate(page, before);
        await page.reload();
        assert.deepEqual(
          [await resumes(copy), await resumes(page)],
          [false, true],
        );
        await copy.close();
      },
      before,
    );
  }

  for (const [name, isStored, before] of [
    ["the default store", false],
    ["sessionStore without Web Locks", true, withoutLocks],
  ]) {
    await inTab(
      `a page from the back/forward cache misses nothing, with ${name}`,
      async (page) => {
        const group = `cached-${isStored}`;
        const enter = async ([group, isStored]) => {
          await connect({ isStored });
          const handle = client.group(group, { rewind: "10" });
          globalThis.got = collect(handle);
          await handle.ready;
        };
        await page.evaluate(enter, [group, isStored]);
        await page.evaluate(() => (globalThis.isFirst = true));
        await send(group, [1]);
        await waitForValue(page, "got", 1);
        await page.goto(`${origin}/next`);
        await page.evaluate(enter, [group, isStored]);
        await send(group, [2]);
        await waitForValue(page, "got", 2);
        const next = await page.evaluate(() => client.connectionId);
        await goBack(page);
        await send(group, [3]);
        await until("the third", async () =>
          (await valuesOf(page, "got")).includes(3),
        );
        assert.deepEqual(await valuesOf(page, "got"), [1, 2, 3]);

        // The storage has the session of the next page, which is in the cache now.
        await page.reload();
        await page.evaluate(enter, [group, isStored]);
        assert.notEqual(await page.evaluate(() => client.connectionId), next);
      },
      before,
    );
  }

  await inTab(
    "a page whose storage was cleared ends its session when it is left",
    async (page) => {
      await page.evaluate(() =>
        connect({ isStored: true })
          .then(() => client.join("cleared"))
          .then(() => sessionStorage.clear()),
      );
      await page.reload();
      await hasMembers("cleared", 0);
    },
  );

  await inTab(
    "a token that has expired is an error, and the next valid one connects",
    async (page) => {
      const expired = (
        await serviceOf(proxy).getClientAccessToken({
          expirationTimeInMinutes: -60,
        })
      ).url;
      await page.evaluate(async (url) => {
        await load();
        globalThis.url = url;
        globalThis.client = new library.OncewireClient({
          getUrl: () => globalThis.url,
        });
        for (const name of Object.keys(events))
          client.on(name, (event) => events[name].push(event));
        void client.start();
      }, expired);
      await page.waitForFunction(() =>
        events.error[0]?.message.includes("expired"),
      );
      await page.evaluate(
        (url) => (globalThis.url = url),
        (await serviceOf(proxy).getClientAccessToken()).url,
      );
      await page.waitForFunction(() => client.status === "connected");
    },
  );

  await inTab(
    "four reloads with the default store leave one member",
    async (page) => {
      for (const load of numbers(5)) {
        if (load > 1) await page.reload();
        await page.evaluate(() =>
          connect().then(() => client.join("reloaded")),
        );
      }
      await hasMembers("reloaded", 1);
    },
  );

  await inTab(
    "a resumed session leaves the groups whose handles are gone",
    async (page) => {
      await page.evaluate(() =>
        connect({ isStored: true }).then(() => client.group("previous").ready),
      );
      await page.reload();
      assert.ok(
        (await page.evaluate(() => connect({ isStored: true }))).resumed,
      );
      await hasMembers("previous", 0);
    },
  );

  await inTab(
    "a browser of 2022 can connect",
    async (page) => {
      await page.evaluate(
        () =>
          void connect({ isStored: true }).then(
            () => (globalThis.isStarted = true),
          ),
      );
      await page.waitForFunction(() => globalThis.isStarted);
    },
    () => {
      for (const [owner, names] of [
        [URL, ["canParse", "parse"]],
        [Promise, ["withResolvers"]],
        [AbortSignal, ["any", "timeout"]],
      ]) {
        for (const name of names) delete owner[name];
      }
    },
  );

  await inTab(
    "if sessionStorage is denied, the client uses memory and says so once",
    async (page) => {
      const enter = () =>
        connect({ isStored: true })
          .then(() => client.join("denied"))
          .then(() => events.error.map(({ name }) => name));
      assert.deepEqual(await page.evaluate(enter), ["StoreError"]);
      await page.reload();
      await hasMembers("denied", 0);
    },
    () => {
      const get = () => {
        throw new DOMException("denied", "SecurityError");
      };
      Object.defineProperty(globalThis, "sessionStorage", { get });
    },
  );

  await inTab(
    "history fills the gap of a sleep that follows a reload",
    async (page) => {
      const enter = () =>
        connect({ isStored: true })
          .then(() => client.join("nap"))
          .then(() => void (globalThis.got = collect(client.messages())));
      await page.evaluate(enter);
      await send("nap", [1]);
      await waitForValue(page, "got", 1);
      await page.reload();
      await page.evaluate(enter);
      await sleep(page, () => send("nap", [2, 3]));
      await waitForValue(page, "got", 3);
      // The reload is a gap everywhere, but the sleep only in the direct messages.
      assert.deepEqual(await page.evaluate(() => events.gap), [
        { reason: "restart" },
        { group: "nap", reason: "restart" },
        { reason: "session" },
      ]);
      assert.deepEqual(await valuesOf(page, "got"), [2, 3]);
    },
  );

  await inTab(
    "history fills the gap of a sleep in a token's group, without the right to join",
    async (page) => {
      await page.evaluate(() =>
        connect({ groups: ["token"], roles: [] }).then(
          () => void (globalThis.got = collect(client.messages())),
        ),
      );
      await send("token", [1]);
      await waitForValue(page, "got", 1);
      // The first session has begun without a rewind, and the second with one.
      for (const last of [3, 5]) {
        await page.evaluate(() => (events.disconnected.length = 0));
        await sleep(page, () => send("token", [last - 1, last]));
        await waitForValue(page, "got", last);
        const gaps = await page.evaluate(() => events.gap.splice(0));
        assert.deepEqual(
          gaps,
          [{ reason: "session" }],
          "only direct messages have a gap",
        );
        assert.deepEqual(await valuesOf(page, "got"), numbers(last));
      }
    },
  );

  await inTab("close abandons the job in hand", async (page) => {
    await rest("PUT", "subscriptions/jobs", {
      groups: ["jobs"],
      ackWaitSeconds: 3_600,
    });
    await send("jobs", [1]);
    const work = async (leavesLoop) => {
      await connect();
      for await (const job of client.subscribe("jobs")) {
        globalThis.job = job;
        if (leavesLoop) break;
        await client.close();
      }
      await client.close();
      return [job.attempt, job.signal.aborted];
    };
    for (const attempt of [1, 2]) {
      assert.deepEqual(await page.evaluate(work, attempt === 2), [
        attempt,
        true,
      ]);
      assert.deepEqual(
        (await rest("GET", "subscriptions/jobs/messages?state=leased")).value,
        [],
      );
    }
  });
});
