/** `latest` values as deltas, and their pacing by pings. `ONCEWIRE_SEED` gives the random tests other values and faults. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";

import { Hub } from "oncewire-client/server";
import WebSocket from "ws";

import { DevGateway } from "../../../tests/browser/support/gateway.js";
import { Client } from "../../../tests/tools/js/client.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import { RawClient } from "../../../tests/tools/js/raw_client.js";
import {
  BYTES_MAX,
  CHAT,
  DATA_TYPES,
  Key,
  noise,
  Random,
  Reader,
} from "./support/latest_values.js";
import { Relay } from "./support/relay.js";
import {
  connect,
  Deployment,
  IS_FULL_SIZE,
  numbers,
  PROTOCOLS,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const SEED = process.env.ONCEWIRE_SEED ?? "1";
const LATEST = { latest: true };
const BOARD = "board";

/** In JSON, the largest binary value needs more than 1 MiB. No socket may be closed for its silence. */
const BASICS = `
metrics = true
message_bytes_max = 2000000
session_retention_seconds = 600
websocket_ping_seconds = 120
`;
const CONFIG = `deltas = true${BASICS}`;

/** For tests that count frames or sockets: a slow machine must not cause a reconnect. */
const PATIENT = { responseTimeoutMs: 600_000 };

const hubOf = ({ connectionString }, name = "chat") =>
  new Hub(name, connectionString, { retrySeconds: 240 });

const isDelta = (frame) => Buffer.isBuffer(frame) && frame[0] <= 1;
const hasBase = (frame) => Buffer.isBuffer(frame) && frame[0] === 1;

async function deltaMetrics(gateway) {
  const text = await (await fetch(`${gateway.endpoint}/metrics`)).text();
  const count = (name) =>
    Number(new RegExp(`^oncewire_${name}_total (\\d+)`, "m").exec(text)[1]);
  return {
    computed: count("deltas_computed"),
    plain: count("delta_plain_bytes"),
    sent: count("delta_sent_bytes"),
  };
}

/** Returns a key of the server whose content can't be compressed, so that only a delta makes it small. */
function noisyKey(hub, group, length) {
  const key = new Key(group, hub, group, ["binary"]);
  key.bytes = noise(group, length);
  return key;
}

async function startReader(t, via, keys, options) {
  const groups = [...new Set(keys.map(({ group }) => group))];
  const client = await connect(t, via, options);
  await within("the joins", Promise.all(groups.map((one) => client.join(one))));
  return new Reader(client, keys);
}

/** Starts a reader behind a relay. Its `deltas` are the frames of that kind that it has got. */
async function startWatchedReader(t, gateway, keys, options) {
  const relay = await Relay.start(t, [gateway]);
  const deltas = [];
  relay.down = (frame) => {
    if (isDelta(frame)) deltas.push(frame);
    return frame;
  };
  const getUrl = () =>
    keys[0].publisher.clientUrl({
      roles: ["webpubsub.joinLeaveGroup"],
      endpoint: relay.endpoint,
    });
  options = { ...PATIENT, getUrl, ...options };
  const reader = await startReader(t, relay, keys, options);
  return Object.assign(reader, { relay, deltas });
}

async function catchUp(readers) {
  await until("the newest value of each key", () =>
    readers.every((reader) => {
      assert.deepEqual(reader.client.events.error, []);
      return reader.hasNewest();
    }),
  );
}

/** Publishes a small change of each key in each round. The readers get every value. */
async function publishRounds(count, keys, readers) {
  const random = new Random(`edits ${keys[0].payloads.length}`);
  for (const _ of numbers(count)) {
    for (const key of keys) key.edit(random);
    await within("the acks", Promise.all(keys.map((key) => key.publish())));
    await catchUp(readers);
  }
}

/** Returns the keys of the server, and of a client in each protocol. They all share their groups. */
async function startPublishers(t, gateways) {
  const keys = [];
  for (const [index, name] of ["server", ...PROTOCOLS].entries()) {
    const gateway = gateways[index % gateways.length];
    const isServer = name === "server";
    const publisher = isServer
      ? hubOf(gateway)
      : await connect(t, gateway, { protocol: name });
    const types = DATA_TYPES.filter((type) => !isServer || type !== "protobuf");
    for (const group of ["tile.1", "tile.2", "tile.3", CHAT]) {
      const key = new Key(`${name}.${group}`, publisher, group, types);
      key.dataType = types[(keys.length + index) % types.length];
      keys.push(key);
    }
  }
  return keys;
}

/** Each harms a reader's link, until the end of the round at the latest. */
const LINK_FAULTS = [
  (link) => link.cut(),
  (link) => link.set({ isStalled: true }),
  // Values arrive, but their pongs and acks don't, so a resume repeats them.
  (link) => (link.up.isStalled = true),
  (link, random) => (link.down.bytesUntilStall = 1 + random.below(20_000)),
];

const ROUNDS = IS_FULL_SIZE ? 40 : 8;
const STEPS_PER_ROUND = 10;

/** Publishes while links fail. In every fourth round, a value has the largest size. */
async function playRound(round, { random, keys, links, gateways }) {
  const values = keys.filter(({ group }) => group !== CHAT);
  const largest = round % 4 === 2 ? random.pick(values) : undefined;
  if (largest) largest.bytes = random.bytes(BYTES_MAX);
  for (const step of numbers(STEPS_PER_ROUND)) {
    if (step % 5 === 3) {
      const link = random.pick(links);
      link.upstream = random.pick(gateways).address;
      random.pick(LINK_FAULTS)(link, random);
    }
    const chosen = new Set(numbers(4).map(() => random.pick(keys)));
    chosen.delete(largest);
    for (const key of chosen) key.change(random);
    if (largest && step <= 2) chosen.add(largest);
    if (chosen.has(largest)) largest.edit(random);
    await within("the acks", Promise.all([...chosen].map((k) => k.publish())));
  }
  if (largest) largest.bytes = largest.bytes.subarray(0, 50_000);
}

async function testAtRandom(t, gatewayCount, toml) {
  const random = new Random(`${SEED} ${t.name}`);
  const deployment = await Deployment.start(t, gatewayCount, { toml });
  const { gateways, scope } = deployment;
  const keys = await startPublishers(scope, gateways);
  const [links, readers] = [[], []];
  for (const protocol of PROTOCOLS) {
    const link = await Link.start(scope, gateways.at(-1).address);
    links.push(link);
    readers.push(await startReader(scope, link, keys, { protocol }));
  }

  for (const round of numbers(ROUNDS)) {
    await playRound(round, { random, keys, links, gateways });
    if (round % 4 === 3) {
      const { upstream } = random.pick(links);
      await deployment.crash(gateways.find((one) => one.address === upstream));
    }
    for (const link of links) {
      if (random.below(4) === 0) link.cut();
      link.mend();
    }
    if (round % 2 === 0) await catchUp(readers);
  }

  // After all these faults, each reader must still get deltas.
  const [key] = keys;
  key.bytes = random.bytes(50_000);
  await until("a small change that costs few bytes", async () => {
    const before = links.map(({ down }) => down.bytes);
    await publishRounds(1, [key], readers);
    return links.every(({ down }, index) => down.bytes - before[index] < 2_000);
  });
  for (const { publisher } of keys) {
    assert.deepEqual(publisher.events?.error ?? [], []);
  }
  const published = keys.flatMap(({ payloads }) => payloads).length;
  const counts = readers.map(({ count }) => count).join(" and ");
  const sockets = links.map(({ accepted }) => accepted).join(" and ");
  t.diagnostic(`${counts} of ${published} messages, on ${sockets} sockets`);
}

describe(
  "every value is right through cuts, stalls and kills",
  { concurrency: true },
  () => {
    test("on one gateway", (t) => testAtRandom(t, 1, CONFIG));
    test("with compression", (t) =>
      testAtRandom(t, 1, `compression = true\n${CONFIG}`));
    test("across three gateways", (t) => testAtRandom(t, 3, CONFIG));
  },
);

/** Returns a copy of `frame` with one byte inverted. */
const flip = (frame, at) =>
  Buffer.from(frame.map((byte, index) => (index === at ? ~byte : byte)));

/** The first five bytes are the kind, the slot, a sequence id below 128, and a size of two bytes. */
const DAMAGES = {
  "another slot": (frame) => flip(frame, 1),
  "another checksum": (frame) => flip(frame, 5),
  "other content": (frame) => flip(frame, frame.length >> 1),
  "no end": (frame) => frame.subarray(0, -4),
  "only its first byte": (frame) => frame.subarray(0, 1),
};

async function testDamage(t, gateway, protocol, damage) {
  const group = t.name.replaceAll(/\W+/g, ".");
  const key = noisyKey(hubOf(gateway), group, 5_000);
  const reader = await startWatchedReader(t, gateway, [key], { protocol });
  const { relay, client } = reader;
  await publishRounds(2, [key], [reader]);

  let deltas = 0;
  relay.down = (frame) => {
    if (!isDelta(frame)) return frame;
    deltas++;
    return damage(frame);
  };
  // No later value follows, so the damaged one itself must come again.
  key.bytes = Buffer.concat([key.bytes, noise("more", 500)]);
  await key.publish();
  await until("the damaged value", () => reader.hasNewest());
  assert.equal(client.events.error.splice(0).length, 1);

  relay.cut();
  await publishRounds(2, [key], [reader]);
  const asks = relay.urls.map((url) => url.includes("oncewire_delta"));
  assert.deepEqual([asks, deltas], [[true, false, false], 1]);
}

test(
  "a damaged delta causes an error, and a resume without deltas",
  { concurrency: true },
  async (t) => {
    const gateway = await Gateway.start(t, { toml: CONFIG });
    const runs = PROTOCOLS.flatMap((protocol) =>
      Object.entries(DAMAGES).map(([name, damage]) =>
        t.test(`${name}, in ${protocol}`, (t) =>
          testDamage(t, gateway, protocol, damage),
        ),
      ),
    );
    await Promise.all(runs);
  },
);

async function getsDeltas(t, gateway, hubName) {
  const key = noisyKey(hubOf(gateway, hubName), BOARD, 5_000);
  const reader = await startWatchedReader(t, gateway, [key]);
  await publishRounds(3, [key], [reader]);
  await reader.client.close();
  return reader.deltas.length > 0;
}

async function startDev(t, toml) {
  const config = path.join(await temporaryDirectory(t), "oncewire.toml");
  await writeFile(config, toml);
  const args = ["--config", config];
  const options = { store: "memory", scheme: "http", args };
  const { lines, origin, address } = await DevGateway.start(t, options);
  const [, key] = await until("the connection string", () =>
    /AccessKey=([^;]+)/.exec(lines.join("\n")),
  );
  return { address, connectionString: `Endpoint=${origin};AccessKey=${key};` };
}

/** Connects a socket that answers only the gateway's first `pongsMax` pings. */
async function connectDeafSocket(t, gateway, protocols, pongsMax) {
  const url = await urlOf(gateway, { groups: [BOARD] });
  const socket = new WebSocket(url, protocols, { autoPong: false });
  t.after(() => socket.terminate());
  const seen = { pings: 0, labels: [] };
  socket.on("ping", (data) => ++seen.pings <= pongsMax && socket.pong(data));
  socket.on("message", (data) =>
    seen.labels.push(...(/value \d+|a line/.exec(data) ?? [])),
  );
  await within("the handshake", once(socket, "open"));
  return seen;
}

describe("who gets deltas", { concurrency: true }, () => {
  test("nobody in serve, by default", async (t) => {
    const gateway = await Gateway.start(t, { toml: BASICS });
    assert.equal(await getsDeltas(t, gateway), false);
  });

  for (const isOn of [true, false]) {
    test(`a hub can override deltas = ${isOn}`, async (t) => {
      const toml = `deltas = ${isOn}${BASICS}[hubs."other"]\ndeltas = ${!isOn}`;
      const gateway = await Gateway.start(t, { toml });
      assert.equal(await getsDeltas(t, gateway, "chat"), isOn);
      assert.equal(await getsDeltas(t, gateway, "other"), !isOn);
    });
  }

  for (const [toml, isOn] of [
    ["", true],
    ["deltas = false", false],
    ["hubs.chat.deltas = false", false],
  ]) {
    test(`dev has them ${isOn ? "on" : "off"} with "${toml}"`, async (t) => {
      assert.equal(await getsDeltas(t, await startDev(t, toml)), isOn);
    });
  }

  test("other clients in the same group get whole values", async (t) => {
    const gateway = await Gateway.start(t, { toml: CONFIG });
    const key = noisyKey(hubOf(gateway), BOARD, 5_000);
    const ours = await startWatchedReader(t, gateway, [key]);
    const token = { groups: [BOARD] };
    const azure = await Client.connect(t, gateway, { token });
    const plain = await RawClient.connect(t, gateway, BOARD, token);
    const fromAzure = () => [...azure.messages, ...azure.serverMessages];
    for (const count of numbers(4)) {
      await publishRounds(1, [key], [ours]);
      await plain.received(count);
      await until("the SDK's value", () => fromAzure().length >= count);
    }
    const values = key.payloads.map(({ binary }) => Buffer.from(binary));
    assert.deepEqual(plain.messages, values);
    assert.deepEqual(
      fromAzure().map(({ data }) => Buffer.from(data)),
      values,
    );
    assert.equal(ours.deltas.filter(hasBase).length, 3);
  });

  test("members with the same protocol share each computation", async (t) => {
    const [members, values, bytes] = [8, 5, 20_000];
    const gateway = await Gateway.start(t, { toml: CONFIG });
    const key = noisyKey(hubOf(gateway), BOARD, bytes);
    const readers = [];
    for (const number of numbers(members)) {
      const options = { ...PATIENT, protocol: PROTOCOLS[number % 2] };
      readers.push(await startReader(t, gateway, [key], options));
    }
    await publishRounds(values, [key], readers);
    // The gateway builds its metrics at most once a second.
    const { computed, plain, sent } = await until("the metrics", async () => {
      const metrics = await deltaMetrics(gateway);
      return metrics.plain >= members * values * bytes && metrics;
    });
    assert.equal(computed, values * PROTOCOLS.length);
    assert.ok(sent < plain / 4, `${sent} of ${plain} bytes`);
  });
});

describe(
  "the limits of a socket, and missing pongs",
  { concurrency: true },
  () => {
    for (const [limit, count, bytes, basesMax] of [
      ["256 keys", 270, 400, 256],
      ["4 MiB of bases", 7, 700_000, 5],
    ]) {
      test(`values beyond ${limit} arrive whole`, async (t) => {
        const gateway = await Gateway.start(t, { toml: CONFIG });
        const hub = hubOf(gateway);
        const keys = numbers(count).map((n) =>
          noisyKey(hub, `tile.${n}`, bytes),
        );
        const options = { protocol: "protobuf" };
        const reader = await startWatchedReader(t, gateway, keys, options);
        await publishRounds(2, keys, [reader]);
        assert.equal(reader.count, 2 * count);
        assert.equal(reader.deltas.filter(hasBase).length, basesMax);
      });
    }

    for (const [name, pongsMax] of [
      ["never answers pings", 0],
      ["stops answering pings", 3],
    ]) {
      test(`a socket that ${name} gets the newest value, and a later chat line`, async (t) => {
        const gateway = await Gateway.start(t, { toml: CONFIG });
        const hub = hubOf(gateway);
        const sockets = [];
        for (const protocols of [[], ["json.reliable.webpubsub.azure.v1"]]) {
          sockets.push(
            await connectDeafSocket(t, gateway, protocols, pongsMax),
          );
        }
        const padding = noise("padding", 15_000).toString("hex");
        for (const number of numbers(30)) {
          await hub.publish(
            BOARD,
            { text: `value ${number} ${padding}` },
            LATEST,
          );
        }
        await hub.publish(BOARD, { text: "a line" });
        for (const seen of sockets) {
          await until("the chat line", () => seen.labels.includes("a line"));
          assert.deepEqual(seen.labels.slice(-2), ["value 30", "a line"]);
          assert.ok(seen.pings > pongsMax, `only ${seen.pings} pings`);
        }
      });
    }
  },
);
