/**
 * An application that uses every kind of data that a backup keeps, and knows what its hub must have.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { JsonClient, refusal } from "../../tools/js/json_client.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";

/** Only the first site has these. A file alone deletes no history, so the others show that the hub's rules have come along. */
export const RULES = `message_id_window_seconds = 86400\nhistory = [{ groups = "news", messages_max = 10000 }]\n`;

/** A lease outlasts a backup, so it must be short. One that runs out on a slow machine only repeats its job. */
const SHORT_LEASES = { ackWaitSeconds: 5, backoffSeconds: [0] };

const QUEUES = {
  plain: { ...SHORT_LEASES, deliveriesMax: 100 },
  ordered: { ...SHORT_LEASES, deliveriesMax: 100, ordered: true },
  delayed: { delaySeconds: 86_400 },
  paused: { paused: true },
  failed: { ackWaitSeconds: 3_600 },
};
const GROUPS_PER_QUEUE = 5;
const BATCH = 20;
const PADDING = "x".repeat(10_000);

const numbersOf = (jobs) => jobs.map(({ number }) => number).join();

export class Workload {
  /** By number, and so in the order of their publishes. */
  #jobs = new Map();
  #news = [];
  #revoked = [];
  #lastNumber = 0;
  #turn = 0;

  constructor(hub, site) {
    this.hub = hub;
    this.site = site;
  }

  /** Creates the queues. `failed` gets two dead letters, and two jobs that have had an attempt. */
  async setUp() {
    for (const [queue, settings] of Object.entries(QUEUES)) {
      const json = { groups: [`${queue}.*`], ...settings };
      await this.#call("PUT", `subscriptions/${queue}`, json);
    }
    await this.#publish("failed", 4);
    const leased = [];
    await until("four leases", async () => {
      leased.push(...(await this.#pull("failed")));
      return leased.length === 4;
    });
    await this.#call("PATCH", "subscriptions/failed", { paused: true });
    for (const [index, { job, delivery }] of leased.entries()) {
      job.isDead = index < 2;
      const outcome = job.isDead
        ? { outcome: "deadLetter", reason: "no such address" }
        : { outcome: "abandon", delaySeconds: 0 };
      const json = { delivery: delivery.id, ...outcome };
      await this.#call("POST", "subscriptions/failed/:settle", json);
    }
  }

  /** Adds something of each kind, with this many large jobs for each busy queue. */
  async add(largeJobs) {
    for (let count = 0; count < largeJobs; count += BATCH) {
      await this.#publish("plain", BATCH, PADDING);
      await this.#publish("ordered", BATCH, PADDING);
    }
    for (const queue of ["plain", "ordered", "delayed", "paused"])
      await this.#publish(queue, 2);
    const number = ++this.#lastNumber;
    await this.#sendNews(number);
    this.#news.push(number);
    await this.#call("POST", `users/user-${number}/:revokeTokens`);
    this.#revoked.push(`user-${number}`);
  }

  /** Publishes, works and revokes until `task` has ended. What is acknowledged before it begins must be in its backup. */
  async during(task) {
    let isDone = false;
    const repeat = async (step) => {
      while (!isDone) await step();
    };
    const jobs = [...this.#jobs.values()];
    this.before = {
      pending: jobs.filter(({ isCompleted }) => !isCompleted),
      completed: jobs.filter(({ isCompleted }) => isCompleted),
      news: [...this.#news],
      revoked: [...this.#revoked],
    };
    await Promise.all([
      task().finally(() => (isDone = true)),
      repeat(() => this.add(0)),
      repeat(() => this.work("plain")),
      repeat(() => this.work("ordered")),
    ]);
    for (const message of await this.#listJobs()) this.#recognise(message);
  }

  /** Completes a batch of jobs. */
  async work(queue) {
    const leased = await this.#pull(queue);
    if (leased.length === 0) return;
    const settle = leased.map(({ delivery }) => ({
      subscription: queue,
      delivery: delivery.id,
      outcome: "complete",
    }));
    const { status } = await this.#fetch("POST", ":transaction", { settle });
    if (status === 409) return;
    assert.ok(status < 300, `a settlement has status ${status}`);
    for (const { job } of leased) job.isCompleted = true;
  }

  /** Returns `"out of service"`, `"empty"` or `"has data"`. */
  async stateAt({ gateways: [gateway] }) {
    if (!gateway) return "out of service";
    const path = `${this.hub}/subscriptions`;
    const { status, body } = await fetchRest(gateway, "GET", path);
    if (status === 503) return "out of service";
    assert.equal(status, 200, JSON.stringify(body));
    return body.value.length === 0 ? "empty" : "has data";
  }

  /** Fails unless `site` has all that the last backup had to keep. Changes nothing there. */
  async check(t, site) {
    this.site = site;
    const found = new Set();
    for (const message of await this.#listJobs()) {
      const job = this.#recognise(message);
      assert.ok(!found.has(job), `job ${job.number} is there twice`);
      found.add(job);
      assert.equal(message.state === "dead", job.isDead);
      if (job.isDead) assert.equal(message.reason, "no such address");
      if (job.queue === "failed") assert.equal(message.attempts, 1);
    }
    const { pending, completed, news, revoked } = this.before;
    const lost = pending.filter((job) => !job.isCompleted && !found.has(job));
    assert.equal(lost.length, 0, `jobs are lost: ${numbersOf(lost)}`);
    const repeated = completed.filter((job) => found.has(job));
    assert.equal(repeated.length, 0, `jobs are back: ${numbersOf(repeated)}`);

    const history = await this.#list("groups/news/messages");
    const numbers = history.map(({ data }) => data);
    assert.deepEqual(numbers.slice(0, news.length), news);
    assert.deepEqual(numbers, this.#news.slice(0, numbers.length));
    for (const number of news) {
      const { headers } = await this.#sendNews(number);
      assert.equal(headers.get("x-oncewire-duplicate"), "true");
    }
    for (const user of revoked)
      assert.equal((await refusal(this.#clientUrl(user))).status, 401, user);

    const url = `${this.#clientUrl("ann")}&oncewire_rewind=epoch`;
    const client = await JsonClient.connect(t, url);
    const { rewound } = await client.connected();
    assert.equal(rewound, 0, "all history is of earlier epochs");
    client.socket.close(1000);
    await client.closed();
    return { found, numbers };
  }

  /** Checks `site`, and goes on there. What came during the backup and is not in it is forgotten. */
  async moveTo(t, site) {
    const { found, numbers } = await this.check(t, site);
    for (const job of this.#jobs.values()) job.isCompleted = !found.has(job);
    this.#news = numbers;
    this.#revoked = [...this.before.revoked];
    const waiting = ["delayed", "paused", "failed"];
    const leased = await Promise.all(waiting.map((queue) => this.#pull(queue)));
    assert.equal(leased.flat().length, 0, "these queues must wait");
  }

  /** Completes every job that is not dead. */
  async drain() {
    for (const queue of Object.keys(QUEUES)) {
      const json = { paused: false, delaySeconds: 0 };
      await this.#call("PATCH", `subscriptions/${queue}`, json);
      let idlePulls = 0;
      while (this.#pendingOf(queue).length > 0) {
        const count = this.#pendingOf(queue).length;
        await this.work(queue);
        idlePulls = this.#pendingOf(queue).length < count ? 0 : idlePulls + 1;
        assert.ok(idlePulls < 120, `${count} jobs of ${queue} never arrive`);
      }
    }
    const states = (await this.#listJobs()).map(({ state }) => state);
    assert.deepEqual(states, ["dead", "dead"]);
  }

  #pendingOf(queue) {
    return [...this.#jobs.values()].filter(
      (job) => job.queue === queue && !job.isCompleted && !job.isDead,
    );
  }

  async #publish(queue, count, padding = "") {
    const messages = [];
    for (let index = 0; index < count; index++) {
      const number = ++this.#lastNumber;
      const group = `${queue}.${number % GROUPS_PER_QUEUE}`;
      const job = { number, queue, group, padding, attempts: 0, isDead: false };
      this.#jobs.set(number, job);
      messages.push({ group, dataType: "text", data: `${number} ${padding}` });
    }
    await this.#call("POST", ":transaction", { messages });
  }

  async #pull(queue) {
    const path = `subscriptions/${queue}/:pull?max=${BATCH}&waitSeconds=1`;
    const { value } = await this.#call("POST", path);
    return value.map(({ delivery, ...message }) => {
      const key = delivery.id.split(".").slice(0, 3).join(".");
      const job = this.#recognise({ ...message, key });
      assert.ok(!job.isCompleted, `job ${job.number} was completed`);
      if (queue === "failed") assert.equal(delivery.attempt, ++job.attempts);
      if (queue === "ordered") {
        const isOfGroup = ({ group }) => group === job.group;
        assert.equal(job.number, this.#pendingOf(queue).find(isOfGroup).number);
      }
      return { job, delivery };
    });
  }

  /** Returns a message's job. Its content must be intact, and its key the one that it had when it was first seen. */
  #recognise({ key, group, data }) {
    const job = this.#jobs.get(parseInt(data));
    assert.ok(data === `${job.number} ${job.padding}`, `data of ${job.number}`);
    assert.equal(group, job.group);
    job.key ??= key;
    assert.equal(key, job.key, `the key of job ${job.number}`);
    return job;
  }

  /** A lease may run out meanwhile, so a job can be listed in several states. They come in the order that misses none. */
  async #listJobs() {
    const byKey = new Map();
    for (const queue of Object.keys(QUEUES)) {
      for (const state of ["leased", "delayed", "waiting", "dead"]) {
        const path = `subscriptions/${queue}/messages?state=${state}`;
        for (const message of await this.#list(path))
          byKey.set(message.key, { ...message, state });
      }
    }
    return [...byKey.values()];
  }

  async #list(path) {
    const all = [];
    while (path) {
      const { value, nextLink } = await this.#call("GET", path);
      all.push(...value);
      path = nextLink?.split(`/api/hubs/${this.hub}/`)[1];
      path = path?.replace(/api-version=[\d-]+&|[?&]api-version=[\d-]+$/, "");
    }
    return all;
  }

  async #sendNews(number) {
    const headers = { "x-webpubsub-metadata-oncewire-message-id": number };
    const path = "groups/news/:send";
    const response = await this.#fetch("POST", path, number, headers);
    assert.equal(response.status, 202);
    return response;
  }

  /** The token is older than every revocation. */
  #clientUrl(user) {
    const url = `${this.site.gateways[0].endpoint}/client/hubs/${this.hub}`;
    const now = Math.floor(Date.now() / 1000);
    const times = { iat: now - 7_200, exp: now + 600 };
    const claims = { aud: url, sub: user, "webpubsub.group": ["news"] };
    const unsigned = [{ alg: "HS256" }, { ...claims, ...times }]
      .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
      .join(".");
    const hmac = createHmac("sha256", ACCESS_KEY).update(unsigned);
    const token = `${unsigned}.${hmac.digest("base64url")}`;
    return `${url.replace("http", "ws")}?access_token=${token}`;
  }

  async #call(method, path, json) {
    const { status, body } = await this.#fetch(method, path, json);
    assert.ok(status < 300, `${path}: ${status} ${JSON.stringify(body)}`);
    return body;
  }

  #fetch(method, path, json, headers) {
    const { gateways } = this.site;
    const gateway = gateways[this.#turn++ % gateways.length];
    return fetchRest(gateway, method, `${this.hub}/${path}`, { json, headers });
  }
}
