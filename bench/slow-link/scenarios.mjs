/** The loads and links that are measured, and the figures of each. All times are in ms of `Date.now()`. */
import { createHash } from "node:crypto";

/**
 * @typedef {{ group: string, sentAt: number }} Sent
 * @typedef {Sent & { arrivedAt: number }} Arrival
 *
 * @typedef {object} Trace What happened in one scenario.
 * @property {Sent[]} sent The messages that the gateway has accepted.
 * @property {Arrival[]} arrivals
 * @property {number} from The end of the warm-up.
 * @property {number} to The end of the publishing.
 * @property {number} stallEnd
 *
 * @typedef {object} Feed
 * @property {string[]} groups They are published in one loop. All but `CHAT` get `latest` values.
 * @property {number} perSecond
 * @property {(seed: string) => unknown} content
 *
 * @typedef {object} Scenario
 * @property {string} title
 * @property {{ bitsPerSecond: number, roundTripMs: number }} link
 * @property {Feed[]} feeds
 * @property {(trace: Trace) => string} figures
 * @property {boolean} [hasCompression]
 * @property {boolean} [usesAzureSdk]
 * @property {number} [stallMs] The link stalls for this long, after the warm-up.
 */

export const CHAT = "chat";
const BOARD = "board";
const TILES = Array.from({ length: 40 }, (_, index) => `tile.${index}`);
const FRESH_MS = 2_000;

const SLOW = { bitsPerSecond: 128_000, roundTripMs: 100 };
const FAST = { bitsPerSecond: 100_000_000, roundTripMs: 100 };

/** @type {(seed: string, length: number) => Buffer} */
const noise = (seed, length) =>
  createHash("shake256", { outputLength: length }).update(seed).digest();

/** @type {(bytes: number) => Feed["content"]} */
const text = (bytes) => (seed) => noise(seed, bytes / 2).toString("hex");

/**
 * Returns about 22 kB of JSON, which the gateway compresses to about 5.7 kB.
 * @param {string} seed
 */
function snapshot(seed) {
  const bytes = noise(seed, 300 * 8);
  return Array.from({ length: 300 }, (_, id) => ({
    id,
    name: `Lot ${id}`,
    price: bytes.readUInt16LE(id * 8) / 100,
    bids: bytes.readUInt8(id * 8 + 2),
    bidder: bytes.toString("hex", id * 8 + 3, id * 8 + 7),
  }));
}

/** @type {(ms: number) => string} */
const seconds = (ms) => `${(ms / 1000).toFixed(1)} s`;

/** @type {<T extends Sent>(messages: T[], group: string) => T[]} */
const inGroup = (messages, group) =>
  messages.filter((message) => message.group === group);

/** @type {(trace: Trace, group: string) => Arrival[]} */
const updatesOf = ({ arrivals, from, to }, group) =>
  inGroup(arrivals, group).filter(
    ({ arrivedAt }) => arrivedAt >= from && arrivedAt <= to,
  );

/**
 * The screen is oldest just before an update, or at the end.
 * @param {Trace} trace
 * @param {string} group
 */
function worstAge(trace, group) {
  const values = inGroup(trace.arrivals, group);
  const moments = updatesOf(trace, group).map(({ arrivedAt }) => arrivedAt);
  const ages = [...moments, trace.to].map((moment) => {
    const shown = values.findLast(({ arrivedAt }) => arrivedAt < moment);
    return moment - (shown?.sentAt ?? -Infinity);
  });
  return Math.max(...ages);
}

/**
 * A line that has not arrived by the end counts with its age at the end.
 * @param {Trace} trace
 */
function slowestChat({ sent, arrivals, from, to }) {
  const lines = inGroup(arrivals, CHAT);
  const delays = inGroup(sent, CHAT).map(({ sentAt }) => {
    const line = lines.find((line) => line.sentAt === sentAt);
    const arrivedAt = line?.arrivedAt ?? to;
    return arrivedAt < from ? 0 : arrivedAt - sentAt;
  });
  return Math.max(...delays);
}

/** @type {(trace: Trace, group: string) => number} */
function longestPause(trace, group) {
  const moments = updatesOf(trace, group).map(({ arrivedAt }) => arrivedAt);
  const pauses = [...moments, trace.to].map(
    (moment, index) => moment - (moments[index - 1] ?? trace.from),
  );
  return Math.max(...pauses);
}

/** @type {Scenario["figures"]} */
const freshness = (trace) =>
  `oldest screen ${seconds(worstAge(trace, BOARD))}, slowest chat line ${seconds(slowestChat(trace))}, ` +
  `${updatesOf(trace, BOARD).length} updates`;

/** @type {Scenario["figures"]} */
function fairness(trace) {
  const counts = TILES.map((tile) => updatesOf(trace, tile).length);
  const wait = Math.max(...TILES.map((tile) => longestPause(trace, tile)));
  const age = Math.max(...TILES.map((tile) => worstAge(trace, tile)));
  return `${Math.min(...counts)} to ${Math.max(...counts)} updates for each tile, longest wait ${seconds(wait)}, oldest tile ${seconds(age)}`;
}

/** @type {Scenario["figures"]} */
const progress = (trace) =>
  `longest pause ${seconds(longestPause(trace, BOARD))}, ${freshness(trace)}`;

/** @type {Scenario["figures"]} */
function share({ sent, arrivals }) {
  const percent = ((100 * arrivals.length) / sent.length).toFixed(1);
  return `${arrivals.length} of ${sent.length} accepted values (${percent} %), with the warm-up`;
}

/** @type {Scenario["figures"]} */
function recovery(trace) {
  const fresh = inGroup(trace.arrivals, BOARD).find(
    ({ sentAt, arrivedAt }) =>
      arrivedAt > trace.stallEnd && arrivedAt - sentAt <= FRESH_MS,
  );
  if (!fresh) return `not fresh again in ${seconds(trace.to - trace.stallEnd)}`;
  const afterwards = freshness({ ...trace, from: fresh.arrivedAt + 1 });
  return `fresh again ${seconds(fresh.arrivedAt - trace.stallEnd)} after the stall; then ${afterwards}`;
}

/** @type {Scenario} */
const SNAPSHOTS = {
  title: "5 compressed snapshots of 5.7 kB a second, at 128 kbit/s",
  link: SLOW,
  hasCompression: true,
  feeds: [
    { groups: [BOARD], perSecond: 5, content: snapshot },
    { groups: [CHAT], perSecond: 1, content: text(40) },
  ],
  figures: freshness,
};

/** @type {(load: number) => Scenario} */
const busyChat = (load) => ({
  title: `5 values of 300 bytes a second, beside a chat whose texts alone need ${load * 100} % of 128 kbit/s`,
  link: SLOW,
  feeds: [
    { groups: [BOARD], perSecond: 5, content: text(300) },
    { groups: [CHAT], perSecond: 8, content: text(load * 2_000) },
  ],
  figures: progress,
});

/** @type {Record<string, Scenario>} */
export const SCENARIOS = {
  snapshots: SNAPSHOTS,
  tiles: {
    title:
      "40 tiles of 2 kB in one loop each second, of which 128 kbit/s carry a fifth",
    link: SLOW,
    feeds: [{ groups: TILES, perSecond: 1, content: text(1_850) }],
    figures: fairness,
  },
  "busy-chat": busyChat(1),
  "fast-link": {
    title: "20 snapshots of 22 kB a second, at 100 Mbit/s",
    link: FAST,
    feeds: [{ groups: [BOARD], perSecond: 20, content: snapshot }],
    figures: share,
  },
  "chat-flood": busyChat(3),
  azure: {
    ...SNAPSHOTS,
    title: "The snapshots, read by Azure's JavaScript SDK in Node.js",
    usesAzureSdk: true,
  },
  stall: {
    ...SNAPSHOTS,
    title: "The snapshots, with a stall of 30 s",
    stallMs: 30_000,
    figures: recovery,
  },
};

export const DEFAULTS = ["snapshots", "tiles", "busy-chat", "fast-link"];
