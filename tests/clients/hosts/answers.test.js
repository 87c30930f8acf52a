/**
 * The random test of answers. Jobs are retried while readers are away and history is deleted, and pages load later
 * with rewinds that don't fit. No reader may show a text as whole unless it is all of one attempt.
 */
import assert from "node:assert/strict";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import path from "node:path";
import { after, test } from "node:test";

import { JSDOM } from "jsdom";
import {
  OncewireClient,
  StreamReader,
} from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { installClient } from "../../../clients/typescript/test/support/install.js";
import { until } from "../../../clients/typescript/test/support/scene.js";
import { Dice } from "../../conformance/world/dice.js";
import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { fetchRest } from "../../tools/js/service.js";

const SEEDS = IS_FULL_SIZE ? 40 : 2;
const ROUNDS = 4;
const JOBS_MAX = 3;

/** A rewind may fill half of the outbox, and so has at most 40 messages. */
const CONFIG = `
outbox_messages_max = 80
session_retention_seconds = 600
[[hubs."chat".history]]
groups = "room.**"
messages_max = 1000
`;

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
const { window } = new JSDOM();
Object.assign(globalThis, { window, document: window.document });
globalThis.navigator ??= window.navigator;

// The hooks must get the same copy of React as `react-dom`.
const folder = await mkdtemp(
  repositoryFile("tests/clients/hosts/application-"),
);
after(() => rm(folder, { recursive: true, force: true }));
await installClient(folder);
await writeFile(
  path.join(folder, "hooks.mjs"),
  'export * from "oncewire-client/react"; export * from "oncewire-client/ai";',
);
const hooks = await import(path.join(folder, "hooks.mjs"));
const { createElement } = await import("react");
const { createRoot } = await import("react-dom/client");

async function rest(method, route, json) {
  const { status, body } = await fetchRest(gateway, method, `chat/${route}`, {
    json,
  });
  assert.ok(status < 300, `${route}: ${status} ${JSON.stringify(body)}`);
  return body;
}

/** One chat's server and workers. */
class Room {
  /** By id. Each has the text of each of its `attempts`, the number of the last one's `parts`, and `isDone`. */
  answers = new Map();
  /** Readers get their URLs once this has resolved. */
  awake = Promise.resolve();
  #marks = 0;

  constructor(name) {
    this.name = name;
    this.group = `room.${name}`;
  }

  get running() {
    return [...this.answers.values()].filter(({ isDone }) => !isDone);
  }

  getUrl = async () => {
    await this.awake;
    return hub.clientUrl({
      user: this.name,
      roles: ["webpubsub.joinLeaveGroup"],
    });
  };

  async ask() {
    const id = `answer-${this.answers.size}`;
    const message = { id: `question-${id}`, parts: [] };
    await hub.publish(this.group, {
      json: { type: "question", answerId: id, message },
    });
    await hub.publish(this.name, { text: id });
    const answer = { id, attempts: [] };
    this.answers.set(id, answer);
    await this.#begin(answer, 1);
    return answer;
  }

  async write(answer, count, end = false) {
    const { id, attempts, delivery } = answer;
    const from = answer.parts + 1;
    const parts = [];
    while (parts.length < count) {
      const data = `${attempts.length}.${++answer.parts} `;
      attempts[attempts.length - 1] += data;
      parts.push({ dataType: "text", data });
    }
    answer.isDone = end;
    const body = { from, parts, end, subscription: this.name, delivery };
    await rest("POST", `groups/${this.group}/streams/${id}/:append`, body);
  }

  /** Starts another attempt, and writes `count` parts of it. */
  async retry(answer, count) {
    const body = { delivery: answer.delivery, outcome: "abandon" };
    await rest("POST", `subscriptions/${this.name}/:settle`, body);
    await this.#begin(answer, count);
  }

  /** Waits until the readers have all that was published so far. */
  async reach(readers) {
    const text = `mark ${++this.#marks}`;
    await hub.publish(this.group, { text });
    await until(text, () => readers.every((reader) => reader.has(text)));
  }

  /** Ends the readers' sessions, and lets them open new ones after `meanwhile`. */
  async sleep(meanwhile) {
    let wake;
    this.awake = new Promise((resolve) => (wake = resolve));
    await rest("POST", `users/${this.name}/:closeConnections`);
    await meanwhile();
    wake();
  }

  /** Checks what a reader shows of an answer. */
  check(reader, { id, text, status, truncated }) {
    if (truncated) return;
    const { attempts } = this.answers.get(id);
    const shown = `${reader} shows ${id} as ${status}: ${text}`;
    assert.ok(
      attempts.some((attempt) => attempt.startsWith(text)),
      shown,
    );
    if (status === "complete") assert.equal(text, attempts.at(-1), shown);
  }

  async #begin(answer, count) {
    const pull = () => rest("POST", `subscriptions/${this.name}/:pull`);
    const job = await until("the job", async () => (await pull()).value[0]);
    answer.delivery = job.delivery.id;
    answer.attempts.push("");
    answer.parts = 0;
    await this.write(answer, count);
  }
}

/** Renders the hooks. `shown` has what they have shown in any render, and `now` what they show in the last. */
async function openPage(t, room) {
  const fetchHistory = (before) => hub.history(room.group, { last: 3, before });
  const page = { shown: { useMessages: new Set(), chat: new Set() }, now: {} };
  function Page() {
    page.list = hooks.useMessages(room.group, { fetchHistory });
    page.chat = hooks.useOncewireChat({ id: room.group, fetchHistory });
    page.now.useMessages = page.list.messages.flatMap(
      ({ stream }) => stream ?? [],
    );
    page.now.chat = page.chat.messages
      .filter(({ role }) => role === "assistant")
      // The chat's status alone must tell that an answer is not whole.
      .map(({ id, parts, metadata: { status } }) => ({
        id,
        status,
        text: parts[0]?.text ?? "",
        truncated: status === "failed",
      }));
    for (const [name, states] of Object.entries(page.now))
      for (const state of states) page.shown[name].add(state);
    return null;
  }
  const root = createRoot(window.document.createElement("div"));
  const props = { user: room.name, getUrl: room.getUrl };
  root.render(
    createElement(hooks.OncewireProvider, props, createElement(Page)),
  );
  t.after(() => root.unmount());
  await until("the page", () => page.list?.isLoading === false);
  page.has = (text) =>
    page.list.messages.some(({ data }) => data?.text === text);
  return page;
}

/** Reads with a `StreamReader` from `messages()`. `streams()` is left unread, like that of a slow application. */
async function openClients(t, room) {
  const clients = [];
  for (let count = 0; count < 2; count++) {
    const client = new OncewireClient({ getUrl: room.getUrl });
    t.after(() => client.close());
    await client.start();
    clients.push(client);
  }
  await clients[0].join(room.group);
  const handle = clients[1].group(room.group);
  await handle.ready;
  const texts = new Set();
  const states = [];
  const reader = new StreamReader();
  void (async () => {
    for await (const message of clients[0].messages()) {
      if (message.stream) states.push(reader.read(message));
      else texts.add(message.data.text);
    }
  })();
  // The last answer must come after this handle's last gap.
  const marks = new Set();
  clients[1].on("frame", ({ frame }) => marks.add(frame.data));
  return { handle, states, has: (text) => texts.has(text) && marks.has(text) };
}

/** Takes a random step with any answer but `spared`. */
async function act(room, dice, spared) {
  const running = room.running.filter((answer) => answer !== spared);
  const answer = dice.pick(running.length > 0 ? running : [undefined]);
  const count = dice.pick([1, 2, 5]);
  const action = dice.pick(["ask", "ask", "write", "write", "retry", "end"]);
  if (!answer || (action === "ask" && running.length < JOBS_MAX))
    await room.ask();
  else if (action === "retry") await room.retry(answer, count);
  else await room.write(answer, count, action === "end");
}

/** Retries some jobs, often up to the very part at which the readers have stopped. */
async function retryUnseen(room, dice, reached) {
  const isDeleted = dice.pick([true, true, false]);
  for (const answer of room.running) {
    const { parts } = answer;
    const count = dice.pick([0, parts, parts, parts + 1, parts - 1]);
    if (count === 0 || count > 40) continue;
    await room.retry(answer, count);
    if (isDeleted && count === parts) reached.hiddenRetries++;
  }
  if (dice.pick([true, false])) await act(room, dice);
  if (isDeleted) await rest("POST", `groups/${room.group}/:deleteHistory`);
}

async function run(t, seed, reached) {
  const dice = new Dice(seed);
  const room = new Room(`seed${seed}`);
  await hub.putSubscription(room.name, [room.name], {
    ackWaitSeconds: 3_600,
    backoffSeconds: [0],
    deliveriesMax: 100,
  });
  const early = await openPage(t, room);
  const clients = await openClients(t, room);
  for (let round = 0; round < ROUNDS; round++) {
    for (let step = 0; step < 5; step++) await act(room, dice);
    await room.reach([early, clients]);
    await room.sleep(() => retryUnseen(room, dice, reached));
    await room.reach([early, clients]);
  }
  // A rewind can't reach back to the beginning of this answer.
  const slow = await room.ask();
  for (let step = 0; step < 60; step++) await act(room, dice, slow);
  for (const answer of room.running) await room.write(answer, 1, true);
  await room.reach([early, clients]);
  const last = await room.ask();
  await room.write(last, 1, true);

  const late = await openPage(t, room);
  const rewound = new Set(late.now.useMessages.map(({ id }) => id));
  while (late.list.hasOlder) {
    await late.list.loadOlder();
    await room.reach([late]);
    assert.ifError(late.list.error);
  }
  for (const { id, status } of late.now.useMessages) {
    if (!rewound.has(id) && status !== "complete") reached.unfinishedInPages++;
  }
  await room.reach([early, late, clients]);

  const streams = [];
  for await (const state of clients.handle.streams()) {
    streams.push(state);
    if (state.id === last.id && state.status === "complete") break;
  }
  const shown = [
    ["streams()", streams],
    ["StreamReader", clients.states.filter(Boolean)],
    ...Object.entries(early.shown),
    ...Object.entries(late.shown),
  ];
  for (const [reader, states] of shown) {
    for (const state of states) room.check(reader, state);
  }

  const lastStates = new Map(streams.map((state) => [state.id, state]));
  const final = [
    ["streams()", [...lastStates.values()]],
    ...Object.entries(early.now),
    ...Object.entries(late.now),
  ];
  for (const [reader, states] of final) {
    for (const { id, status, truncated } of states) {
      const isWriting = !truncated && ["open", "streaming"].includes(status);
      assert.ok(!isWriting, `${reader} still shows ${id} as ${status}`);
    }
    const { status, truncated } = states.find(({ id }) => id === last.id);
    assert.deepEqual([status, truncated], ["complete", false], reader);
  }
}

test("a text is shown as complete only if it is all of one attempt", async (t) => {
  const reached = { hiddenRetries: 0, unfinishedInPages: 0 };
  for (let seed = 1; seed <= SEEDS; seed++)
    await t.test(`seed ${seed}`, (t) => run(t, seed, reached));
  t.diagnostic(JSON.stringify(reached));
  assert.ok(reached.hiddenRetries > 0, "no gap has hidden a retry");
  assert.ok(reached.unfinishedInPages > 0, "no page has cut an answer");
});

/** Returns how a reader shows an answer whose retry began, with `hiddenParts` parts, while it was removed. */
async function readAcrossRemoval(t, room, protocol, hiddenParts) {
  await hub.putSubscription(room.name, [room.name], {
    ackWaitSeconds: 3_600,
    backoffSeconds: [0],
  });
  const client = new OncewireClient({ getUrl: room.getUrl, protocol });
  t.after(() => client.close());
  await client.start();
  const handle = client.group(room.group);
  await handle.ready;
  const member = `groups/${room.group}/connections/${client.connectionId}`;

  const answer = await room.ask();
  await room.write(answer, 2);
  await rest("DELETE", member);
  await room.retry(answer, hiddenParts);
  await rest("PUT", member);
  await room.write(answer, 3, true);
  for await (const state of handle.streams()) {
    if (state.status === "complete") return state;
  }
}

for (const protocol of ["json", "protobuf"]) {
  // The reader has three parts of the first attempt, so after three hidden ones the numbers line up.
  for (const hiddenParts of [1, 3]) {
    test(`a retry is truncated if a removal hides it up to part ${hiddenParts}, in ${protocol}`, async (t) => {
      const room = new Room(`removed-${protocol}-${hiddenParts}`);
      const state = await readAcrossRemoval(t, room, protocol, hiddenParts);
      const text = [1, 2, 3].map((n) => `2.${hiddenParts + n} `).join("");
      assert.deepEqual(
        [state.truncated, state.attempt, state.text],
        [true, 2, text],
      );
    });
  }
}
