/**
 * What works directly, up to the documented limits, works through each proxy sample. The same checks run without a proxy.
 */
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { createRequire } from "node:module";
import { describe, test } from "node:test";

import { repositoryFile } from "../../tools/js/processes.js";
import { until } from "../../tools/js/waiting.js";
import { GatewayContainer } from "../support/container.js";
import { HttpClient } from "../support/http_client.js";
import { needs } from "../support/programs.js";
import { SAMPLES, SampleProxy } from "../support/proxies.js";

const { Receiver, Sender } = createRequire(
  repositoryFile("tests/tools/js/package.json"),
)("ws");

const HEAD_BYTES_MAX = 64 * 1024;
const HEADERS_MAX = 100;
const MESSAGE_BYTES_MAX = 1024 * 1024;
const METADATA = "x-webpubsub-metadata-";
const JSON_BODY = { "content-type": "application/json" };
const PAGE = "https://app.example";
const SETTINGS = `store = "memory"\nallowed_origins = ["${PAGE}"]\n`;

/** Returns text that HTTP/2 can hardly compress. */
const noise = (length) =>
  randomBytes(length).toString("base64url").slice(0, length);

const asHeaders = (metadata) =>
  Object.fromEntries(
    Object.entries(metadata).map(([key, value]) => [METADATA + key, value]),
  );

/** Claims that make a token almost as long as a request's head may be. */
const MANY_GROUPS = {
  "webpubsub.group": Array.from({ length: 47 }, () => noise(1000)),
};

async function assertMetadataArrives(client, metadata) {
  const reader = await client.follow("room");
  await client.send("room", "x", asHeaders(metadata));
  assert.deepEqual((await reader.next()).metadata, metadata);
}

/** Returns the number of the subscription's workers, which includes waiting pulls. */
async function workers(client) {
  const { body } = await client.rest("GET", "subscriptions/jobs");
  return JSON.parse(body).workers;
}

async function subscribe(client, name) {
  const { status } = await client.rest("PUT", `subscriptions/${name}`, {
    headers: JSON_BODY,
    body: '{"groups":["jobs"]}',
  });
  assert.ok(status < 300, `${status}`);
}

/** Each check gets a client with a hub of its own, and the proxy's name. The exceptions are in docs/operations/proxies.md. */
const CHECKS = {
  async "metadata keys with every allowed character"(client) {
    await assertMetadataArrives(
      client,
      Object.fromEntries(
        [..."!#$%&'*+-.^_`|~"].map((mark) => [`a${mark}b`, `1 ${mark}"\\;`]),
      ),
    );
  },

  async "a metadata key with an underscore and a dot"(client) {
    await assertMetadataArrives(client, { "order_id.v1": "17" });
  },

  async "a retry with a message id is a duplicate"(client) {
    const send = () =>
      client.send("room", "once", asHeaders({ "oncewire-message-id": "17" }));
    await send();
    assert.equal((await send()).headers["x-oncewire-duplicate"], "true");
  },

  async "the longest metadata keys and values, 8 KiB in all"(client, proxy) {
    const keyBytes = proxy === "haproxy" ? 234 : 256;
    const metadata = Object.fromEntries(
      [..."abcdef"].map((letter) => [letter.repeat(keyBytes), noise(1024)]),
    );
    metadata.g = noise(8192 - 6 * (keyBytes + 1024) - 1);
    await assertMetadataArrives(client, metadata);
  },

  async "as many headers as allowed"(client) {
    // The others are host, connection, authorization, content-type and content-length.
    const keys = Array.from(
      { length: HEADERS_MAX - 5 },
      (_, index) => `k${index}`,
    );
    await assertMetadataArrives(
      client,
      Object.fromEntries(keys.map((key) => [key, "v"])),
    );
  },

  async "a preflight for 8 KiB of metadata keys"(client) {
    const names = Array.from(
      { length: 90 },
      (_, index) => METADATA + `${index}`.padEnd(90, "k"),
    ).join(",");
    const headers = {
      origin: PAGE,
      "access-control-request-method": "POST",
      "access-control-request-headers": names,
    };
    const response = await client.rest("OPTIONS", ":send", { headers });
    assert.equal(response.headers["access-control-allow-headers"], names);
  },

  async "the largest head"(client) {
    const fixed = {
      host: new URL(client.endpoint).host,
      connection: "close",
      "content-length": 1,
      cookie: "",
    };
    const [target, headers] = client.restHead("groups/room/:send", fixed);
    const lines = Object.entries(headers).map(
      ([name, value]) => `${name}: ${value}\r\n`,
    );
    const head = `POST ${target} HTTP/1.1\r\n${lines.join("")}\r\n`;
    await client.send("room", "x", {
      cookie: noise(HEAD_BYTES_MAX - head.length),
    });
  },

  async "the longest filter"(client) {
    const filter = `userId ne '${noise(16 * 1024 - "userId ne ''".length)}'`;
    const response = await client.rest(
      "POST",
      `:send?filter=${encodeURIComponent(filter).replaceAll("'", "%27")}`,
      { body: "x" },
    );
    assert.equal(response.status, 202, response.body);
  },

  async "a token that fills the URL"(client) {
    const reader = await client.follow("room", MANY_GROUPS);
    await client.send("room", "x");
    assert.equal((await reader.next()).data, "x");
  },

  async "odd group names"(client, proxy) {
    const groups = [
      "a/b",
      "/a//b/",
      "a/../b",
      "../../x",
      "a%2Fb",
      "100%",
      "a b+c",
      "a?b#c;d=e&f",
      '\\"<>{|}^`[]',
      "a\r\n\tb",
      "é😀",
      "語".repeat(1024),
    ];
    if (proxy !== "nginx") groups.push("a\0b", "../../../../../../x");
    for (const group of groups) {
      const reader = await client.follow(group);
      await client.send(group, "x");
      assert.equal((await reader.next()).group, group);
    }
  },

  async "the largest body, with a length and in chunks"(client) {
    const reader = await client.follow("room");
    const body = noise(MESSAGE_BYTES_MAX);
    await client.send("room", body);
    assert.ok((await reader.next()).data === body);
    const { request, response } = client.start(
      "POST",
      ...client.restHead("groups/room/:send"),
    );
    for (let start = 0; start < body.length; start += 1024)
      request.write(body.slice(start, start + 1024));
    request.end();
    assert.equal((await response).status, 202);
    assert.ok((await reader.next()).data === body);
  },

  async "a page follows seven groups, and still sends"(client) {
    const groups = [..."abcdefg"];
    const readers = await Promise.all(
      groups.map((group) => client.follow(group)),
    );
    for (const [index, group] of groups.entries()) {
      await client.send(group, "x");
      assert.equal((await readers[index].next()).group, group);
    }
  },

  async "a pull ends when its worker goes"(client) {
    await Promise.all([subscribe(client, "jobs"), subscribe(client, "idle")]);
    // This pull ends before the other would end by itself.
    let isTooLate = false;
    const earlier = client.rest(
      "POST",
      "subscriptions/idle/:pull?waitSeconds=19",
    );
    earlier.then(() => (isTooLate = true)).catch(() => {});
    const { request, cancel, response } = client.start(
      "POST",
      ...client.restHead("subscriptions/jobs/:pull", { "content-length": 0 }),
    );
    request.end();
    response.catch(() => {});
    await until("the pull", async () => (await workers(client)) === 1);
    cancel();
    await until(
      "the end of the pull",
      async () => (await workers(client)) === 0,
    );
    assert.ok(!isTooLate, "the pull has gone on, and would have leased a job");
  },

  async "a WebSocket with the longest token and the largest message"(client) {
    const stream = await client.openWebSocket(MANY_GROUPS);
    const frames = [];
    stream
      .pipe(new Receiver())
      .on("message", (frame) => frames.push(JSON.parse(frame)));
    const frame = (data) =>
      JSON.stringify({
        type: "sendToGroup",
        group: MANY_GROUPS["webpubsub.group"][0],
        dataType: "text",
        data,
      });
    const data = noise(MESSAGE_BYTES_MAX - frame("").length);
    new Sender(stream).send(frame(data), { fin: true, mask: true });
    await until("the largest message", () =>
      frames.some((received) => received.data === data),
    );
  },
};

/** This check only waits, so it runs beside the others. */
async function checkLongestPull(client) {
  await subscribe(client, "jobs");
  const reader = await client.follow("room");
  const { status, body } = await client.rest(
    "POST",
    "subscriptions/jobs/:pull?waitSeconds=20",
  );
  assert.deepEqual([status, JSON.parse(body).value], [200, []]);
  await client.send("room", "x");
  assert.equal((await reader.next()).data, "x");
}

async function checkAll(t, endpoint, proxy) {
  let hubs = 0;
  const run = (name, version, check) =>
    t.test(`HTTP/${version}: ${name}`, (t) =>
      check(
        new HttpClient(t, { endpoint, hub: `hub${hubs++}`, version }),
        proxy,
      ),
    );
  // Browsers use HTTP/2 only with TLS.
  const versions = endpoint.startsWith("https") ? [1, 2] : [1];
  const pulls = versions.map((version) =>
    run("the longest pull, beside a quiet reader", version, checkLongestPull),
  );
  for (const version of versions) {
    for (const [name, check] of Object.entries(CHECKS))
      await run(name, version, check);
  }
  await Promise.all(pulls);
}

describe("the documented limits", { concurrency: true }, () => {
  test("without a proxy", { concurrency: true }, async (t) => {
    const gateway = await GatewayContainer.configured(t, SETTINGS);
    await gateway.start().ready();
    await checkAll(t, gateway.endpoint);
  });

  for (const { name, path, change } of SAMPLES) {
    test(path, { concurrency: true, ...needs(name) }, async (t) => {
      const proxy = await SampleProxy.create(t, name, change, path);
      const gateway = await GatewayContainer.configured(
        t,
        proxy.gatewayToml + SETTINGS,
      );
      await gateway.start().ready();
      await proxy.start([gateway]);
      await checkAll(t, proxy.endpoint, name);
    });
  }
});
