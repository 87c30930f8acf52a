/** The overview: the gateway's status and throughput, and the first rows of each list. */
import { poll } from "./api.js";
import {
  CONNECTION,
  ENDED_AGO,
  GROUP,
  HUB,
  MEMBERS,
  OUTBOX,
  PENDING,
  REASON,
  REFUSALS,
  STATE,
  SUBSCRIPTIONS,
  USER,
} from "./columns.js";
import { h, setChildren } from "./dom.js";
import {
  badge,
  bytes,
  count,
  duration,
  health,
  link,
  plural,
  usageBar,
} from "./format.js";
import { Table } from "./table.js";

const ROWS_MAX = 5;
/** The minimum width of a chart, in samples. */
const SAMPLES_MIN = 30;

const TRAFFIC = [
  ["Sockets", ({ current }) => count(current.sockets), "number"],
  ["In/s", ({ current }) => count(current.inPerSecond), "number"],
  ["Out/s", ({ current }) => count(current.outPerSecond), "number"],
];

const AUDIT = [
  [
    "Hub",
    (audit) => link("connections", { hub: audit.hub }, audit.hub),
    "first",
  ],
  [
    "Sums",
    (audit) =>
      audit.balanced ? badge("balanced", "good") : badge("not balanced", "bad"),
    "state",
  ],
  ["Published", (audit) => count(audit.published), "number"],
  ["Repeats ignored", (audit) => count(audit.suppressed), "number"],
  ["Expected", (audit) => count(audit.owed), "number"],
  ["Delivered", (audit) => count(audit.delivered), "number"],
  ["Acked", (audit) => count(audit.acknowledged), "number"],
  ["Expired", (audit) => count(audit.expired), "number"],
  ["Waiting", (audit) => count(audit.waiting), "number"],
  ["Session ended", (audit) => count(audit.endedUnacknowledged), "number"],
];

/** The explanation shown for each health status other than `ready`. */
const ADVICE = {
  starting: "Stored hubs are still loading.",
  stopping: "The gateway is shutting down.",
  isolated:
    "This gateway can't reach NATS, so its view is out of date. Run oncewire cluster status.",
  "clock-skew":
    "This gateway's clock is too far from the NATS clock. Run NTP on both.",
  lagging:
    "This gateway is behind in writing or in reading. Check its volume, or its link to NATS.",
  full: "Storage is full, so publishes and new sessions are refused. If this lasts, add space or close the slowest sessions.",
  damaged: "A hub can't be served. Run oncewire log repair.",
  degraded:
    "A subscription has lost messages, or is stalled by its dead, delayed or held ones. See the subscriptions.",
};

export function overview(_, signal) {
  const [title, subtitle, advice] = [
    h("h1", {}, "Gateway"),
    h("p"),
    h("p", { class: "advice" }),
  ];
  const tiles = h("div", { class: "tiles" });
  const nodes = new Table("Gateways", [
    ["Gateway", (node) => node.name, "first"],
    ["Health", (node) => health(node.health), "state"],
    ["Version", (node) => node.version, "muted"],
    ["Sessions", (node) => count(node.sessions), "number"],
    ...TRAFFIC,
    ["Lag", (node) => `${node.lagSeconds.toFixed(1)} s`, "number"],
    ["Clock", (node) => `${count(node.clockSkewMs)} ms`, "number"],
  ]);
  const cluster = h("div", { hidden: true }, panel("Gateways", nodes));
  const hubCount = h("span", { class: "muted" });
  const hubs = new Table("Hubs", [
    ["Hub", (hub) => link("connections", { hub: hub.name }, hub.name), "first"],
    [
      "Sessions",
      (hub) => (hub.isDamaged ? badge("damaged", "bad") : count(hub.sessions)),
      "number",
    ],
    ...TRAFFIC,
  ]);
  hubs.element.className = "scrolls";
  const fullest = new Table("Fullest outboxes", [
    CONNECTION,
    STATE,
    PENDING,
    OUTBOX,
  ]);
  const groups = new Table("Largest groups", [GROUP, HUB, MEMBERS]);
  const endedTitle = h("span", {}, "Recently ended");
  const ended = new Table("Recently ended", [USER, REASON, ENDED_AGO]);
  const subscriptions = new Table("Fullest backlogs", SUBSCRIPTIONS);
  const backlogs = h(
    "div",
    { hidden: true },
    panel(
      "Fullest backlogs",
      subscriptions,
      link("subscriptions", {}, "All subscriptions"),
    ),
  );
  const refusals = new Table("Refused connections and requests", REFUSALS);
  const refused = h(
    "div",
    { hidden: true },
    panel(
      "Refused connections and requests",
      refusals,
      link("refusals", {}, "All refusals"),
    ),
  );
  const audits = new Table("Delivery audit", AUDIT);

  function show(data) {
    setChildren(
      title,
      data.node ? `Cluster, seen from ${data.node}` : "Gateway",
      " ",
      health(data.health),
    );
    setChildren(
      subtitle,
      `Version ${data.version} · up for ${duration(data.uptimeSeconds)}`,
      data.lagSeconds >= 1 && ` · ${duration(data.lagSeconds)} behind`,
    );
    setChildren(advice, ADVICE[data.health]);
    setChildren(tiles, summaryTiles(data));
    cluster.hidden = !data.node;
    nodes.show(data.nodes, "No heartbeats received yet.");
    setChildren(
      hubCount,
      plural(data.hubs.total, "hub"),
      data.node && ` · sockets and messages on ${data.node}`,
    );
    setChildren(endedTitle, "Recently ended", data.node && ` on ${data.node}`);
    hubs.show(
      data.hubs.rows,
      "No hubs yet. A hub appears when its first client connects.",
    );
  }

  function showSubscriptions({ rows }) {
    backlogs.hidden = rows.length === 0;
    subscriptions.show(rows);
  }

  function showRefusals({ rows }) {
    refused.hidden = rows.length === 0;
    refusals.show(rows);
  }

  const pollTopRows = (path, table, emptyText, predicate = () => true) =>
    poll(
      `${path}limit=${ROWS_MAX}`,
      (list) =>
        table.show(
          list.rows.filter(predicate),
          list.isComplete ? emptyText : "The list timed out.",
        ),
      { signal },
    );
  poll("overview", show, { signal, intervalMs: 1000 });
  poll(`subscriptions?limit=${ROWS_MAX}`, showSubscriptions, { signal });
  poll(`refusals?limit=${ROWS_MAX}`, showRefusals, { signal });
  pollTopRows(
    "connections?order=outbox&",
    fullest,
    "No client has pending messages.",
    (row) => row.outboxMessages > 0,
  );
  pollTopRows("groups?", groups, "No client is in a group.");
  pollTopRows(
    "ended-sessions?",
    ended,
    "No session has ended on this gateway since it started.",
  );
  pollTopRows("audits?", audits, "No open hub has a delivery audit.");
  return [
    h("div", { class: "lead" }, title, subtitle),
    advice,
    tiles,
    refused,
    cluster,
    backlogs,
    h(
      "div",
      { class: "pairs" },
      panel(
        "Fullest outboxes",
        fullest,
        link("connections", { order: "outbox" }, "All connections"),
      ),
      panel(
        endedTitle,
        ended,
        link("ended-sessions", {}, "All ended sessions"),
      ),
      panel("Hubs", hubs, hubCount),
      panel("Largest groups", groups, link("groups", {}, "All groups")),
    ),
    panel("Delivery audit", audits),
  ];
}

function panel(title, table, aside) {
  return h(
    "section",
    { class: "panel" },
    h("div", { class: "panel-head" }, h("h2", {}, title), aside),
    table.element,
  );
}

function summaryTiles({
  current,
  history,
  sessions,
  node,
  memoryBytes,
  memoryBytesMax,
}) {
  const series = (key) => history.map((sample) => sample[key]);
  const rate = (title, key) => {
    const peak = `recent peak ${count(Math.max(0, ...series(key)))}`;
    return tile(
      title,
      [count(current[key]), h("small", {}, " /s")],
      peak,
      chart(series(key), key),
    );
  };
  return [
    tile(
      "Connected",
      count(current.sockets),
      `of ${plural(sessions, "session")}`,
      chart(series("sockets"), "sockets"),
    ),
    rate("Messages in", "inPerSecond"),
    rate("Messages out", "outPerSecond"),
    tile(
      "Message memory",
      bytes(memoryBytes),
      `of ${bytes(memoryBytesMax)}${node ? ` on ${node}` : ""}`,
      usageBar((100 * memoryBytes) / memoryBytesMax),
    ),
  ];
}

function tile(title, value, note, graphic) {
  return h(
    "section",
    { class: "panel tile" },
    h("h2", {}, title),
    h("strong", {}, value),
    h("p", {}, note),
    graphic,
  );
}

/** Renders an area chart with the newest value at the right edge. The scale starts at 0. */
function chart(values, kind) {
  const [width, peak] = [
    Math.max(values.length, SAMPLES_MIN) - 1,
    Math.max(1, ...values),
  ];
  const left = width - values.length + 1;
  const line = `M${values.map((value, index) => `${left + index} ${94 - (86 * value) / peak}`).join("L")}`;
  return h(
    "svg",
    {
      class: `chart ${kind}`,
      viewBox: `0 0 ${width} 100`,
      preserveAspectRatio: "none",
      "aria-hidden": "true",
    },
    values.length > 0 && [
      h("path", { class: "area", d: `${line}V100H${left}Z` }),
      h("path", { class: "line", d: line }),
    ],
  );
}
