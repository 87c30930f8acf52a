/** Answers of the route that gives out tokens, or of something in its place. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { memoryStore, OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { OncewireClient as BrowserClient } from "../dist/browser.js";
import { stopClock } from "./support/clock.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  IS_FULL_SIZE,
  until,
  within,
} from "./support/scene.js";

const DENIED = { name: "AccessDeniedError" };
const PAGE = "<!DOCTYPE html><title>Just a moment</title>";

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString);
const sign = (claims) =>
  hub.clientUrl({ roles: ["webpubsub.sendToGroup"], ...claims });

function respond(status, body = PAGE, type = "text/html; charset=utf-8") {
  return new Response(body, { status, headers: { "content-type": type } });
}

/** Makes a client whose route gives the first of `client.answers`, or else a URL with these claims. */
function clientWith(t, answers, { claims, ...options } = {}) {
  const client = clientOf(t, undefined, {
    getUrl: () => client.answers.shift()?.() ?? sign(claims),
    ...options,
  });
  client.answers = answers;
  return client;
}

/** A join to which the token gives no right makes the client ask its route. */
const provoke = (client) => client.join("forbidden").catch(() => {});

describe("the route", { concurrency: true }, () => {
  const PAGES = {
    "a firewall's 403": () => respond(403),
    "a 403 in XHTML": () => respond(403, PAGE, "application/xhtml+xml"),
    "a 403 whose page has no type": () => respond(403, `\n${PAGE}`, ""),
    "a 403 whose page has no tags": () => respond(403, "No", "TEXT/HTML"),
    "a captive portal's 200": () => respond(200),
    "a 200 whose page has no tags": () => respond(200, "Please sign in"),
    "a 200 whose page is empty"() {
      const headers = { "content-type": "text/html", "content-length": "0" };
      return new Response("", { headers });
    },
    "a sign-in page's 401": () => respond(401),
    "the text of a page": () => PAGE,
  };
  for (const [name, page] of Object.entries(PAGES)) {
    test(`is asked again after ${name}`, async (t) => {
      const store = memoryStore();
      const claims = { user: name };
      for (const isStored of [false, true]) {
        const starting = clientWith(t, [page, page], { claims, store });
        const { resumed } = await within("the start", starting.start());
        assert.deepEqual(
          [resumed, starting.events.error.length],
          [isStored, 2],
        );
        await starting.suspend();
      }

      const client = clientWith(t, [], { claims });
      await within("the start", client.start());
      client.answers = [page, page];
      await hub.revokeTokens(name);
      await until("the errors", () => client.events.error.length === 2);
      await within("the ack", client.publish("g", { text: "" }));
      assert.match(client.events.error[0].message, /^getUrl .* HTML/);
      assert.deepEqual(client.events.sessionLost, []);
    });
  }

  test("may label a client URL as HTML, as Express does", async (t) => {
    const getUrl = async () => respond(200, await sign());
    const client = await connect(t, undefined, { getUrl });
    assert.deepEqual(client.events.error, []);
  });

  const DENIALS = {
    JSON: () => Response.json({ detail: "<none>" }, { status: 403 }),
    XML: () => respond(403, "<Error/>", "application/xml"),
    "no body": () => new Response(null, { status: 403 }),
    "an empty body that Flask labels as HTML"() {
      const headers = { "content-type": "text/html", "content-length": "0" };
      return new Response("", { status: 403, headers });
    },
    async "a body that was read"() {
      const response = new Response("no", { status: 403 });
      await response.text();
      return response;
    },
  };
  for (const [name, denial] of Object.entries(DENIALS)) {
    test(`denies at once by a 403 with ${name}`, async (t) => {
      const client = clientWith(t, [denial]);
      await assert.rejects(within("the start", client.start()), DENIED);
    });
  }
});

/** Returns an answer of 403 with HTML for each of `gaps`, which comes that many seconds after the one before. */
function forbiddenPages(advance, gaps) {
  return gaps.map((seconds) => () => {
    advance(seconds);
    return respond(403);
  });
}

const FOR_59_SECONDS = [0, 10, 10, 10, 10, 10, 9];

test("a 403 with HTML ends a start after 60 s", async (t) => {
  const pages = forbiddenPages(stopClock(t), [...FOR_59_SECONDS, 1]);
  const client = clientWith(t, pages);
  await assert.rejects(within("the start", client.start()), DENIED);
  assert.deepEqual(client.answers, []);
});

test("a 403 with HTML stops a client whose token is due after 60 s", async (t) => {
  const advance = stopClock(t);
  const client = clientWith(t, []);
  await within("the start", client.start());
  client.answers = forbiddenPages(advance, [5, 10, 10, 10, 10, 10, 10]);
  advance(3_000);
  provoke(client);
  await until("the stop", () => client.status === "closed");
  assert.deepEqual(
    [client.events.error.at(-1).name, client.answers],
    [DENIED.name, []],
  );
});

for (const [name, interrupt] of Object.entries({
  "a client URL": () => sign(),
  "another page": () => respond(503),
  "a network error": () => Promise.reject(new Error("offline")),
})) {
  test(`the 60 s of a 403 with HTML begin again after ${name}`, async (t) => {
    const advance = stopClock(t);
    const client = clientWith(t, []);
    await within("the start", client.start());
    const pages = () => forbiddenPages(advance, [5, 10, 10, 10, 10, 10]);
    function interruptAndAskAgain() {
      advance(5);
      provoke(client);
      return interrupt();
    }
    client.answers = [...pages(), interruptAndAskAgain, ...pages()];
    provoke(client);
    await until(
      "the last page",
      () => client.answers.length === 0 || client.status === "closed",
    );
    await within("the ack", client.publish("g", { text: "" }));
  });
}

test("a 403 with HTML before a machine sleeps, and one after it, are no denial", async (t) => {
  const pages = forbiddenPages(stopClock(t), [0, 3_600, 1]);
  const client = clientWith(t, [...pages, sign, sign]);
  await within("the start", client.start());
  await within("the ack", client.publish("g", { text: "" }));
  assert.deepEqual([client.events.error.length, client.answers], [3, [sign]]);
});

if (IS_FULL_SIZE) {
  test("a 403 with HTML is final after 60 s by the real clock", async (t) => {
    const client = clientWith(t, []);
    await within("the start", client.start());
    client.answers = Array(100).fill(() => respond(403));
    const began = performance.now();
    provoke(client);
    await until("the stop", () => client.status === "closed");
    const lastedMs = performance.now() - began;
    t.diagnostic(`stopped after ${Math.round(lastedMs)} ms`);
    assert.ok(lastedMs >= 60_000);
  });
}

for (const status of [403, 419, 422, 500]) {
  test(`the first ${status} with HTML ${status < 500 ? "names" : "does not name"} CSRF`, async (t) => {
    const client = clientWith(t, [() => respond(status)]);
    await within("the start", client.start());
    assert.equal(/CSRF/.test(client.events.error[0].message), status < 500);
  });
}

const unauthorized = () => respond(401, "", "text/plain");

/**
 * Starts a client with a token for an hour. After `ageSeconds`, its route gives `answers`, 30 s apart, and from then
 * on 401 while the clock stands still. The route works again once `client.answers` is empty.
 */
async function failAfter(t, ageSeconds, answers, options) {
  const advance = stopClock(t);
  const client = clientWith(t, [], options);
  await within("the start", client.start());
  advance(ageSeconds);
  const rest = Array(100).fill(unauthorized);
  const timed = answers.map((answer) => () => {
    advance(30);
    return answer();
  });
  client.answers = [...timed, ...rest];
  // A refresh need not wait for the pause between two attempts.
  while (client.answers.length > rest.length) {
    const count = client.events.error.length;
    client.refreshToken().catch(() => {});
    await until("the failure", () => client.events.error.length > count);
  }
  return client;
}

describe("a route that answers 401", () => {
  for (const [name, answer] of Object.entries({
    text: unauthorized,
    HTML: () => respond(401),
  })) {
    test(`with ${name} for a minute suspends a client whose token has expired, until the next login`, async (t) => {
      const group = `secret-${name}`;
      const client = await failAfter(t, 3_600, Array(3).fill(answer), {
        claims: { groups: [group] },
      });
      const messages = collect(client);
      assert.equal(client.status, "reconnecting");
      assert.match(client.events.disconnected[0].reason, /expired.*401/);

      await hub.publish(group, { text: "later" });
      const { length } = client.answers;
      await until("more calls", () => client.answers.length < length - 2);
      assert.deepEqual([client.status, messages], ["reconnecting", []]);

      client.answers = [];
      await until("the message", () => messages.length === 1);
      assert.deepEqual(client.events.sessionLost, []);
    });
  }

  const threeTimes = (answer) => Array(3).fill(answer);
  for (const [name, [ageSeconds, answers]] of Object.entries({
    "while the token is valid": [3_000, threeTimes(unauthorized)],
    "for less than a minute": [3_600, [unauthorized, unauthorized]],
    "between other failures": [
      3_600,
      [unauthorized, unauthorized, () => respond(503), unauthorized],
    ],
    "after a portal's pages": [3_600, threeTimes(() => respond(200))],
  })) {
    test(`${name} leaves the socket open`, async (t) => {
      const client = await failAfter(t, ageSeconds, answers);
      await within("the ack", client.publish("g", { text: "" }));
      assert.deepEqual(client.events.disconnected, []);
    });
  }

  test("closes a browser's socket too, which can't be dropped", async (t) => {
    const close = t.mock.method(WebSocket.prototype, "close").mock;
    const advance = stopClock(t);
    let getUrl = sign;
    const client = new BrowserClient({ getUrl: () => getUrl() });
    t.after(() => client.close());
    client.on("error", () => {});
    await within("the start", client.start());
    getUrl = () => {
      advance(3_600);
      return unauthorized();
    };
    client.refreshToken().catch(() => {});
    await until("the close frame", () => close.callCount() === 1);
    assert.notEqual(close.calls[0].arguments[0], 1000);
  });
});

test("a ws:// URL that an https page may not open ends the start, and names the cure", async (t) => {
  t.mock.method(globalThis, "WebSocket", function refuse() {
    throw new DOMException("The operation is insecure.", "SecurityError");
  });
  const logs = ["error", "warn"].map((name) => t.mock.method(console, name));
  const client = new BrowserClient({ getUrl: sign });
  t.after(() => client.close());
  await assert.rejects(within("the start", client.start()), {
    name: "TypeError",
    message: /ws:\/\/.*option endpoint/,
  });
  assert.equal(client.status, "closed");
  for (const { mock } of logs) assert.equal(mock.callCount(), 0);
});

const INVALID = {
  "the error itself": async () => new URL("/api/url"),
  "a cause": () => fetch("/api/url"),
  "the cause of a cause": () =>
    fetch("/api/url").catch((cause) => {
      throw new Error("a framework's error", { cause });
    }),
  "replaced by SvelteKit's development server": () =>
    Promise.reject(new Error("Cannot use relative URL (/api/url) with fetch")),
  "replaced by SvelteKit while it renders": () =>
    Promise.reject(
      new Error("Cannot call `fetch` with relative URL (/api/url)"),
    ),
};

describe("a client without a listener for errors", () => {
  function quietClient(t, options) {
    const logs = ["error", "warn"].map((name) =>
      t.mock.method(console, name, () => {}),
    );
    const client = new OncewireClient(options);
    t.after(() => client.close());
    return { client, errors: logs[0].mock, warnings: logs[1].mock };
  }

  for (const [name, getUrl] of Object.entries(INVALID)) {
    test(`does not start if ERR_INVALID_URL is ${name}`, async (t) => {
      const thrown = await getUrl().catch((error) => error);
      const used = memoryStore();
      await (await connect(t, gateway, { store: used })).suspend();
      for (const store of [memoryStore(), used]) {
        let calls = 0;
        const { client, errors, warnings } = quietClient(t, {
          getUrl: () => (++calls === 1 ? getUrl() : sign()),
          store,
        });
        await assert.rejects(client.start(), { message: thrown.message });
        assert.deepEqual(
          [client.status, errors.callCount(), warnings.callCount()],
          ["closed", 0, 0],
        );
      }
    });
  }

  test("logs an error that repeats once, and again in the next outage", async (t) => {
    const cyclic = new Error("cyclic");
    cyclic.cause = cyclic;
    const answers = [
      () => respond(500, "", "text/plain"),
      () => Promise.reject(cyclic),
      () => respond(500, "", "text/plain"),
    ];
    const [first] = answers;
    const user = "repeater";
    const getUrl = () => answers.shift()?.() ?? sign({ user });
    const { client, errors } = quietClient(t, { getUrl });
    await within("the start", client.start());
    assert.equal(errors.callCount(), 2);
    answers.push(first);
    await hub.revokeTokens(user);
    await until("the next log", () => errors.callCount() === 3);
  });

  test("remembers 100 logged errors, whatever times they name", async (t) => {
    const { client, errors } = quietClient(t, { getUrl: sign });
    await client.start();
    let [text, time] = ["", 0];
    client.on("frame", () => {
      throw new Error(`${text} at ${new Date(time++).toISOString()}`);
    });
    async function fail(next) {
      text = next;
      await client.publish("g", { text });
      return errors.callCount();
    }
    for (let number = 1; number <= 100; number++) await fail(`error ${number}`);
    assert.equal(await fail("error 1"), 100);
    assert.equal(await fail("error 101"), 101);
    assert.equal(await fail("error 1"), 102);
  });
});
