/** The first view: how the gateway is doing, and the top of each list. */
import { poll } from "./api.js";
import { CONNECTION, GROUP, GROUP_HUB, MEMBERS, OUTBOX, REASON, STATE, USER, WAITING, WHEN } from "./columns.js";
import { fill, h } from "./dom.js";
import { badge, bytes, count, counted, duration, fullness, health, link } from "./format.js";
import { Table } from "./table.js";

const ROWS = 5;
/** A chart is at least so many samples wide. */
const SAMPLES_MIN = 30;

const TRAFFIC = [
  ["Sockets", ({ now }) => count(now.sockets), "number"],
  ["In/s", ({ now }) => count(now.inPerSecond), "wide number"],
  ["Out/s", ({ now }) => count(now.outPerSecond), "wide number"],
];

const ADVICE = {
  starting: "Stored hubs are still loading.",
  stopping: "The gateway is shutting down.",
  isolated: "This gateway can't reach NATS, so its view is out of date. Run oncewire cluster status.",
  "clock-apart": "This gateway's clock is too far from that of NATS. Run NTP on both.",
  full: "Storage is full, so publishes and new sessions are refused. If this lasts, add space or close the slowest sessions.",
  damaged: "A hub can't be served. Run oncewire log verify.",
};

export function overview(_, signal) {
  const [title, facts, advice] = [h("h1", {}, "Gateway"), h("p"), h("p", { class: "advice" })];
  const tiles = h("div", { class: "tiles" });
  const nodes = new Table("Gateways", [
    ["Gateway", (node) => node.name, "first"],
    ["Health", (node) => health(node.health), "state"],
    ["Version", (node) => node.version, "wide muted"],
    ["Sessions", (node) => count(node.sessions), "wide number"],
    ...TRAFFIC,
    ["Lag", (node) => count(node.lagRecords), "wide number"],
    ["Clock", (node) => `${count(node.clockSkewMs)} ms`, "wide number"],
  ]);
  const cluster = h("div", { hidden: true }, panel("Gateways", nodes));
  const hubCount = h("span", { class: "muted" });
  const hubs = new Table("Hubs", [
    ["Hub", (hub) => link("connections", { hub: hub.name }, hub.name), "first"],
    ["Sessions", (hub) => (hub.isDamaged ? badge("damaged", "bad") : count(hub.sessions)), "number"],
    ...TRAFFIC,
  ]);
  hubs.element.className = "scrolls";
  const slowest = new Table("Slowest outboxes", [CONNECTION, STATE, WAITING, OUTBOX]);
  const groups = new Table("Largest groups", [GROUP, GROUP_HUB, MEMBERS]);
  const endsTitle = h("span", {}, "Recent ends");
  const ends = new Table("Recent ends", [USER, REASON, WHEN]);

  function show(seen) {
    fill(title, seen.node ? `Cluster, seen from ${seen.node}` : "Gateway", " ", health(seen.health));
    fill(facts, `Version ${seen.version} · up for ${duration(seen.uptimeSeconds)}`);
    fill(advice, ADVICE[seen.health]);
    fill(tiles, tilesOf(seen));
    cluster.hidden = !seen.node;
    nodes.show(seen.nodes, "No gateway has been heard yet.");
    fill(hubCount, counted(seen.hubs.total, "hub"), seen.node && ` · sockets and messages on ${seen.node}`);
    fill(endsTitle, "Recent ends", seen.node && ` on ${seen.node}`);
    hubs.show(seen.hubs.rows, "No hubs yet. A hub appears when its first client connects.");
  }

  const top = (path, table, empty, keeps = () => true) =>
    poll(`${path}limit=${ROWS}`, (list) => table.show(list.rows.filter(keeps), list.isComplete ? empty : "The list took too long."), { signal });
  poll("overview", show, { signal, pauseMs: 1000 });
  top("connections?order=outbox&", slowest, "No messages wait. Every client keeps up.", (row) => row.outboxMessages > 0);
  top("groups?", groups, "No client is in a group.");
  top("ends?", ends, "No session has ended on this gateway since its start.");
  return [
    h("div", { class: "lead" }, title, facts),
    advice,
    tiles,
    cluster,
    h(
      "div",
      { class: "pairs" },
      panel("Slowest outboxes", slowest, link("connections", { order: "outbox" }, "All connections")),
      panel(endsTitle, ends, link("ends", {}, "All ends")),
      panel("Hubs", hubs, hubCount),
      panel("Largest groups", groups, link("groups", {}, "All groups")),
    ),
  ];
}

function panel(title, table, aside) {
  return h("section", { class: "panel" }, h("div", { class: "panel-head" }, h("h2", {}, title), aside), table.element);
}

function tilesOf({ now, history, sessions, node, memoryBytes, memoryBytesMax }) {
  const series = (key) => history.map((sample) => sample[key]);
  const rate = (title, key) => {
    const peak = `recent peak ${count(Math.max(0, ...series(key)))}`;
    return tile(title, [count(now[key]), h("small", {}, " /s")], peak, chart(series(key), key));
  };
  return [
    tile("Connected", count(now.sockets), `of ${counted(sessions, "session")}`, chart(series("sockets"), "sockets")),
    rate("Messages in", "inPerSecond"),
    rate("Messages out", "outPerSecond"),
    tile(node ? "Memory here" : "Memory", bytes(memoryBytes), `of ${bytes(memoryBytesMax)}`, fullness((100 * memoryBytes) / memoryBytesMax)),
  ];
}

function tile(title, value, note, picture) {
  return h("section", { class: "panel tile" }, h("h2", {}, title), h("strong", {}, value), h("p", {}, note), picture);
}

/** The newest value is at the right edge. The scale starts at 0. */
function chart(values, kind) {
  const [width, top] = [Math.max(values.length, SAMPLES_MIN) - 1, Math.max(1, ...values)];
  const left = width - values.length + 1;
  const line = `M${values.map((value, at) => `${left + at} ${94 - (86 * value) / top}`).join("L")}`;
  return h(
    "svg",
    { class: `chart ${kind}`, viewBox: `0 0 ${width} 100`, preserveAspectRatio: "none", "aria-hidden": "true" },
    values.length > 0 && [h("path", { class: "area", d: `${line}V100H${left}Z` }), h("path", { class: "line", d: line })],
  );
}
