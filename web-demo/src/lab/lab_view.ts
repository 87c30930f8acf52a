/**
 * The view of the reliability lab. It refreshes from the model several times a
 * second.
 */
import { h, onClick, setText } from "../dom.js";
import { Card } from "./cards.js";
import { Controls } from "./controls.js";
import { GuardComparison } from "./guard_comparison.js";
import { waitingFor } from "./incident.js";
import { Lab } from "./lab.js";
import { LimitsView } from "./limits_view.js";
import { Plot } from "./plots.js";
import { missingOf, type ReloadReport } from "./reload.js";
import { savedLab } from "./saved_lab.js";
import { TimelineView } from "./timeline_view.js";
import { Totals } from "./totals.js";
import { Tour } from "./tour.js";

const DEFAULT_RATE = 2;
const REFRESH_MS = 200;
const INCIDENTS_SHOWN = 8;

export class LabView {
  readonly title = "Reliability lab";
  readonly element: HTMLElement;
  readonly #lab = new Lab(DEFAULT_RATE);
  readonly #cards: Card[];
  readonly #controls: Controls;
  readonly #totals = new Totals();
  readonly #tour = new Tour(this.#lab);
  readonly #headline = h("b");
  readonly #story = h("p", { class: "story" });
  readonly #storyBox = h(
    "div",
    { class: "story-box", role: "status" },
    this.#headline,
    this.#story,
  );
  readonly #log = h("ol", { class: "incidents" });
  readonly #reload = h("section", {
    class: "panel reload",
    "aria-labelledby": "reload-title",
    hidden: true,
  });
  readonly #gateway = h("p", { class: "gateway", id: "gateway" });
  readonly #throughput: Plot;
  readonly #waiting: Plot;
  /** The number of refreshes so far, exposed in the DOM for tests. */
  #refreshes = 0;
  #deliveredBefore: number[] = [];
  #shownLog = "";
  #shownReload: ReloadReport | undefined;

  constructor() {
    const lab = this.#lab;
    this.#cards = lab.participants.map(
      (participant) => new Card(participant, lab.publishers),
    );
    this.#controls = new Controls(lab);
    const names = lab.participants.map(({ name }) => name);
    this.#throughput = new Plot("Delivered per second", [
      { label: "Subscriber 1", color: "s1" },
      { label: "Subscriber 2", color: "s2" },
    ]);
    this.#waiting = new Plot("Waiting", [
      { label: "for an ack", color: "p1" },
      { label: "for delivery", color: "s1" },
    ]);
    this.element = h(
      "div",
      { class: "lab" },
      h(
        "h1",
        {},
        "Break these live connections, and every message still arrives ",
        h("em", {}, "exactly once"),
        ".",
      ),
      this.#tour.element,
      this.#verdict(),
      this.#tour.nextSteps.choices,
      new TimelineView(lab.timeline, names).element,
      this.#tour.nextSteps.sample,
      this.#controls.element,
      this.#reload,
      new LimitsView(lab).element,
      new GuardComparison().element,
      h(
        "section",
        { class: "cards", "aria-label": "Publishers and subscribers" },
        ...this.#cards.map(({ element }) => element),
      ),
      h(
        "div",
        { class: "below" },
        h(
          "section",
          { class: "panel plots", "aria-labelledby": "plots-title" },
          h("h2", { id: "plots-title" }, "The last minute"),
          this.#throughput.element,
          this.#waiting.element,
        ),
        h(
          "section",
          { class: "panel", "aria-labelledby": "log-title" },
          h("h2", { id: "log-title" }, "What you broke"),
          this.#log,
        ),
      ),
      howItWorks(),
      this.#gateway,
    );
    this.element.dataset.group = lab.group;
    onClick(this.element, () => this.#refresh());
    setInterval(() => this.#refresh(), REFRESH_MS);
    setInterval(() => this.#plot(), 1_000);
    void lab.start();
    // The view enters the document after this constructor.
    queueMicrotask(() =>
      document.getElementById(savedLab?.focus ?? "")?.focus(),
    );
  }

  show(): void {
    this.#refresh();
  }

  #verdict(): HTMLElement {
    const verdict = h(
      "section",
      { class: "verdict panel", "aria-label": "Verdict" },
      this.#totals.element,
      this.#storyBox,
    );
    new ResizeObserver(() =>
      this.element.style.setProperty(
        "--verdict-height",
        `${verdict.offsetHeight}px`,
      ),
    ).observe(verdict);
    return verdict;
  }

  #refresh(): void {
    if (!this.element.isConnected) return;
    this.element.dataset.ready = String(this.#lab.isReady);
    for (const card of this.#cards) card.refresh();
    this.#tour.refresh();
    this.#controls.refresh();
    this.#totals.show(this.#lab.checkers);
    this.#renderSummary();
    this.#renderIncidents();
    this.#renderReload();
    this.#renderGateway();
    this.element.dataset.refreshes = String(++this.#refreshes);
  }

  #renderSummary(): void {
    const [latest] = this.#lab.incidents;
    const isOnline =
      this.#lab.isReady &&
      this.#lab.participants.every(({ socket }) => socket === "open");
    const idle = isOnline
      ? {
          title: "Four clients in this page are connected",
          summary:
            "Two publish and two subscribe. Start\u00a0with\u00a0step\u00a01.",
          state: "idle",
        }
      : {
          title: "Connecting …",
          summary: "If this takes long, check that the gateway is running.",
          state: "running",
        };
    const { title, summary, state } =
      (isOnline || latest?.state !== "good" ? latest : undefined) ?? idle;
    setText(this.#headline, state === "failed" ? "That did not work" : title);
    setText(this.#story, unbroken(summary));
    this.#storyBox.dataset.state = state;
  }

  #renderIncidents(): void {
    const shown = this.#lab.incidents.slice(0, INCIDENTS_SHOWN);
    const text = shown.map((incident) => incident.text).join("\n");
    if (text === this.#shownLog && this.#log.childElementCount > 0) return;
    this.#shownLog = text;
    const items = shown.map((incident) =>
      h("li", { "data-state": incident.state }, unbroken(incident.text)),
    );
    this.#log.replaceChildren(
      ...(items.length > 0
        ? items
        : [h("li", { class: "none" }, "Nothing yet.")]),
    );
  }

  #renderReload(): void {
    const { reload } = this.#lab;
    if (reload === undefined || reload === this.#shownReload) return;
    this.#shownReload = reload;
    this.#reload.hidden = false;
    this.#reload.replaceChildren(...reloadTable(reload));
  }

  #renderGateway(): void {
    const { status } = this.#lab;
    if (status === undefined) return;
    const keeps = this.#lab.keepsSessionsInMemory
      ? "keeps sessions in memory: a kill ends them"
      : `keeps sessions on disk (durability ${status.durability})`;
    const who = this.#lab.isCluster
      ? `A cluster of gateways ${status.version} keeps sessions in NATS`
      : `Gateway ${status.version}, process ${status.process}, ${keeps}`;
    setText(this.#gateway, `${who}. Group ${this.#lab.group}.`);
    this.#gateway.dataset.boot = status.boot;
  }

  #plot(): void {
    const { publishers, subscribers } = this.#lab;
    const delivered = subscribers.map(({ checker }) => checker.delivered);
    const rates = delivered.map(
      (now, index) => now - (this.#deliveredBefore[index] ?? now),
    );
    this.#deliveredBefore = delivered;
    if (!this.element.isConnected) return;
    this.#throughput.push(rates);
    const outboxes = publishers.reduce(
      (sum, { outboxDepth }) => sum + outboxDepth,
      0,
    );
    const waiting = subscribers.reduce(
      (sum, subscriber) => sum + waitingFor(subscriber, publishers),
      0,
    );
    this.#waiting.push([outboxes, waiting]);
  }
}

/** Prevents line breaks after a number and before a separator dot. */
function unbroken(text: string): string {
  return text
    .replaceAll(" · ", "\u00a0· ")
    .replaceAll(/(\d) (?=\S)/g, "$1\u00a0");
}

function howItWorks(): HTMLElement {
  const steps = [
    [
      "Publishing",
      "Each message has an ack id. The client sends it again under the same id until the gateway acknowledges it, and the gateway executes it once: it answers a repeat with “Duplicate”.",
    ],
    [
      "Delivering",
      "The gateway numbers the messages of each session, and keeps them in the session’s outbox until the client confirms them. If that buffer overflows, the gateway ends the session, and drops nothing silently.",
    ],
    [
      "Coming back",
      "After a drop the client returns with its connection id and a token. The gateway redelivers what was not acknowledged, under the same ids, and the client drops those that it already has.",
    ],
    [
      "Surviving a kill",
      "Sessions and messages are in a log on the disk before they are acknowledged. The next process reads it and goes on. In a cluster every gateway reads that log, so another one goes on at once.",
    ],
  ];
  return h(
    "details",
    { class: "panel how" },
    h("summary", {}, "How does it work?"),
    h(
      "dl",
      {},
      ...steps.map(([term, text]) =>
        h("div", {}, h("dt", {}, term), h("dd", {}, text)),
      ),
    ),
  );
}

function reloadTable({ official, protobuf }: ReloadReport): Node[] {
  const id = (text: string) => text.slice(0, 6) || "none";
  const session = (side: ReloadReport["official"]) =>
    side.isSameSession
      ? `the same, ${id(side.connectionAfter)}`
      : `a new one, ${id(side.connectionBefore)} → ${id(side.connectionAfter)}`;
  const unanswered = ({
    sentAgain,
    sentFirst,
    uncertain,
  }: ReloadReport["official"]) => {
    const parts = [
      sentAgain > 0 && `${sentAgain} sent again, all answered`,
      sentFirst > 0 && `${sentFirst} sent for the first time, all answered`,
      uncertain > 0 && `${uncertain} forgotten: nobody knows which arrived`,
    ];
    return parts.filter((part) => part !== false).join("; ") || "none";
  };
  const rows: [string, string, string, string][] = [
    ["session", "Session", session(official), session(protobuf)],
    [
      "missed",
      "Messages the subscriber missed",
      String(missingOf(official)),
      String(missingOf(protobuf)),
    ],
    [
      "duplicated",
      "Delivered twice",
      String(official.change.duplicated),
      String(protobuf.change.duplicated),
    ],
    [
      "unanswered",
      "Publishes without an answer",
      unanswered(official),
      unanswered(protobuf),
    ],
  ];
  const head = h(
    "tr",
    {},
    h("td"),
    h("th", { scope: "col" }, "Official client"),
    h("th", { scope: "col" }, "Protobuf client"),
  );
  const body = rows.map(([key, name, one, other]) =>
    h(
      "tr",
      { "data-row": key },
      h("th", { scope: "row" }, name),
      h("td", {}, one),
      h("td", {}, other),
    ),
  );
  return [
    h("h2", { id: "reload-title" }, "What the reload did"),
    h(
      "p",
      {},
      "The official client’s session ends with its page. The protobuf client keeps its session in the tab and resumes it.",
    ),
    h(
      "div",
      { class: "table-box" },
      h("table", {}, h("thead", {}, head), h("tbody", {}, ...body)),
    ),
  ];
}
