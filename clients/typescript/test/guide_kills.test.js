/**
 * The guide's producer and consumer, unchanged and in processes of their own, while they and the gateway are killed and
 * their sessions end. `ONCEWIRE_SEED` selects other faults, and `ONCEWIRE_FULL_SIZE=1` more of them.
 */
import assert from "node:assert/strict";
import { mkdir, readFile, symlink, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import {
  repositoryFile,
  startCommand,
} from "../../../tests/tools/js/processes.js";
import { Dice } from "../../../tests/conformance/world/dice.js";
import { Relay } from "./support/relay.js";
import {
  CONFIG,
  IS_FULL_SIZE,
  numbers,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const SEED = process.env.ONCEWIRE_SEED ?? 1;
const ORDERS = 1_000;
const ROUNDS = IS_FULL_SIZE ? 40 : 4;
const PAUSES_MS = [0, 5, 30, 200];
const toml = `${CONFIG}
[[hubs."chat".history]]
groups = "orders"
messages_max = 2000
`;

/** Saves the guide's `NAME.mjs` in a project of its own, and runs it as the user `name`. */
async function startSample(t, name, via) {
  const sample = { lines: [] };
  t.after(() => sample.kill());
  const cwd = await temporaryDirectory(t);
  await mkdir(path.join(cwd, "node_modules"));
  await symlink(
    repositoryFile("clients/typescript"),
    path.join(cwd, "node_modules/oncewire-client"),
  );
  const guide = await readFile(
    repositoryFile("docs/clients/oncewire-typescript.md"),
    "utf8",
  );
  const file = `${name}.mjs`;
  const rest = guide.split(`Save this as \`${file}\``)[1];
  await writeFile(path.join(cwd, file), /```js\n(.*?)```/s.exec(rest)[1]);

  const onLine = (_, line) => sample.lines.push(line);
  sample.kill = () => {
    sample.child?.kill("SIGKILL");
    return sample.ended;
  };
  sample.restart = async () => {
    const end = await sample.kill();
    assert.ok(!end?.code, sample.lines.join("\n"));
    await sample.start();
  };
  sample.start = async (claims) => {
    const env = { CLIENT_URL: await urlOf(via, { userId: name, ...claims }) };
    Object.assign(
      sample,
      startCommand(process.execPath, [file], { cwd, env, onLine }),
    );
  };
  await sample.restart();
  return sample;
}

test(`each order counts once, with seed ${SEED}`, async (t) => {
  const dice = new Dice(`${SEED}`);
  const gateway = await Gateway.start(t, { disk: true, toml });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  const consumer = await startSample(t, "consumer", gateway);
  await until("the join", () => consumer.lines.includes("waiting for orders"));

  // Each round lets a share of the orders through, so that the producer always has unanswered ones.
  const relay = await Relay.start(t, [gateway]);
  let allowed = 0;
  let passed = 0;
  relay.up = (frame) => {
    const order = frame.data?.order ?? 0;
    if (order > allowed) return undefined;
    passed = Math.max(passed, order);
    return frame;
  };
  const producer = await startSample(t, "producer", relay);
  const endSession = (user) =>
    hub.request("POST", `users/${user}/:closeConnections`);
  const faults = [
    consumer.restart,
    producer.restart,
    () => endSession("consumer"),
    () => endSession("producer"),
    async () => {
      await gateway.kill();
      await gateway.launch();
    },
  ];
  for (const round of numbers(ROUNDS)) {
    // The old socket has dropped orders, so it must pass no later ones.
    relay.cut();
    allowed = (round * ORDERS) / ROUNDS;
    await until(`the order ${allowed}`, () => passed === allowed);
    for (const _ of numbers(3)) {
      await dice.pick(faults)();
      await sleep(dice.pick(PAUSES_MS));
    }
  }

  const { code } = await within("the producer's exit", producer.ended);
  assert.equal(code, 0, producer.lines.join("\n"));
  // The consumer may have been killed before it printed its last line.
  await hub.publish("orders", { json: { order: 1_000_000 } });
  const last = await until("the last order", () =>
    consumer.lines.find((line) => /sum \d{7}/.test(line)),
  );
  assert.equal(last, "1001 orders, sum 1500500");
  assert.ok(!consumer.lines.includes("some orders may be missing"));
});

test("each order counts once if one deployment has no right to the orders", async (t) => {
  const gateway = await Gateway.start(t, { toml });
  const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });
  const consumer = await startSample(t, "consumer", gateway);
  const printed = (text) =>
    until(text, () => consumer.lines.find((line) => line.includes(text)));
  async function send(...orders) {
    for (const order of orders) {
      await hub.publish("orders", { json: { order } });
    }
  }
  await printed("waiting for orders");
  await send(1, 2);
  await printed("2 orders");

  await consumer.kill();
  await consumer.start({ roles: ["webpubsub.sendToGroup"] });
  await within("the refused join", consumer.ended);
  await send(3, 4);

  consumer.lines.length = 0;
  await consumer.start();
  await printed("waiting for orders");
  await send(5, 1_000);
  assert.equal(
    await until("the last order", () =>
      consumer.lines.find((line) => /sum \d{4}/.test(line)),
    ),
    "6 orders, sum 1015",
  );
});
