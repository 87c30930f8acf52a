/** The card that shows a participant's session, socket state and counters. */
import { h, setText } from "../dom.js";
import { waitingFor } from "./incident.js";
import type { Participant, Publisher, Subscriber } from "./participants.js";

type Counter = [key: string, label: string, value: () => number];

export class Card {
  readonly element: HTMLElement;
  readonly #participant: Participant;
  readonly #counters: { output: HTMLElement; value: () => number }[] = [];
  readonly #state = h("span", { class: "pill" });
  readonly #session = h("code", { "data-session": true });
  readonly #node = h("b", { "data-node": true });

  constructor(participant: Participant, publishers: readonly Publisher[]) {
    this.#participant = participant;
    const counters =
      participant.role === "publisher"
        ? publisherCounters(participant as Publisher)
        : subscriberCounters(participant as Subscriber, publishers);
    const list = h("dl", { class: "counters" });
    for (const [key, label, value] of counters) {
      const output = h("dd", { "data-counter": key }, "0");
      this.#counters.push({ output, value });
      list.append(h("div", {}, h("dt", {}, label), output));
    }
    const client =
      participant.kind === "official"
        ? "official client, JSON"
        : "our client, protobuf";
    this.element = h(
      "article",
      {
        class: `card ${participant.label.toLowerCase()}`,
        "data-participant": participant.label,
      },
      h("h3", {}, participant.name, this.#state),
      h(
        "p",
        { class: "kind" },
        `${client} · session `,
        this.#session,
        this.#node,
      ),
      list,
    );
  }

  refresh(): void {
    const { socket, connectionId, node } = this.#participant;
    const texts = {
      connecting: "connecting",
      open: "connected",
      down: "offline",
    };
    setText(this.#state, texts[socket]);
    this.#state.dataset.socket = socket;
    if (this.#participant.role === "publisher") {
      this.element.dataset.publisher = (this.#participant as Publisher).id;
    }
    setText(this.#session, connectionId?.slice(0, 6) ?? "none yet");
    this.#session.dataset.session = connectionId ?? "";
    setText(this.#node, node === undefined ? "" : ` on\u00a0${node}`);
    this.#node.dataset.node = node ?? "";
    for (const { output, value } of this.#counters) {
      const now = value();
      setText(output, now.toLocaleString("en"));
      output.dataset.value = String(now);
      output.classList.toggle("some", now > 0);
    }
  }
}

function publisherCounters(publisher: Publisher): Counter[] {
  return [
    ["sent", "Sent", () => publisher.sent],
    ["acked", "Acknowledged", () => publisher.acked],
    ["outbox", "Waiting for an ack", () => publisher.outboxDepth],
    ["again", "Sent again", () => publisher.sentAgain],
    [
      "answered-duplicate",
      "Answered “Duplicate”",
      () => publisher.answeredDuplicate,
    ],
    ["resumed", "Reconnects", () => publisher.reconnects],
  ];
}

function subscriberCounters(
  subscriber: Subscriber,
  publishers: readonly Publisher[],
): Counter[] {
  return [
    ["delivered", "Delivered", () => subscriber.checker.delivered],
    ["waiting", "Not yet received", () => waitingFor(subscriber, publishers)],
    ["suppressed", "Came twice, dropped", () => subscriber.suppressed],
    ["missed", "Missed with a notice", () => subscriber.checker.missed],
    ["lost", "Lost silently", () => subscriber.checker.lost],
    ["resumed", "Reconnects", () => subscriber.reconnects],
  ];
}
