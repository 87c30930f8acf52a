/**
 * The view in which the visitor kills or freezes a worker in the middle of its
 * answer.
 */
import type { StreamText } from "oncewire-client";

import { h, onClick, setEnabled, setText } from "../dom.js";
import { Question, WORKER_NAMES } from "./question.js";
import { ANSWER, FREEZE_SECONDS, QUESTION } from "./script.js";
import type { Supervisor } from "./supervisor.js";

/**
 * The attempt that can no longer be broken. After 10, the job would become a
 * dead letter.
 */
const ATTEMPTS_MAX = 6;

interface Verdict {
  state: "idle" | "running" | "good" | "bad" | "failed";
  headline: string;
  story: string;
}

export class WorkersView {
  readonly title = "Workers";
  readonly element: HTMLElement;
  readonly #totals = {
    attempts: total("attempts"),
    failed: total("failed"),
    complete: total("complete"),
  };
  readonly #headline = h("b");
  readonly #story = h("p");
  readonly #storyBox = h(
    "div",
    { class: "story-box", role: "status" },
    this.#headline,
    this.#story,
  );
  readonly #askButton = button(
    "ask",
    "Ask the question",
    "it becomes a job for two workers",
    () => this.#ask(),
  );
  readonly #killButton = button(
    "kill",
    "Kill the worker",
    "it dies without a word",
    () => this.#victim()?.kill(),
  );
  readonly #freezeButton = button(
    "freeze",
    "Freeze the worker",
    `it carries on after ${FREEZE_SECONDS} s`,
    () => this.#victim()?.freeze(),
  );
  readonly #author = h("b");
  readonly #text = h("span");
  readonly #reply = h(
    "div",
    { class: "reply" },
    this.#author,
    h("p", { "data-whole": ANSWER }, this.#text),
  );
  readonly #cards = WORKER_NAMES.map(
    (name, index) => new WorkerCard(name, `p${index + 1}`),
  );
  readonly #attempts = h("ol", { class: "incidents" });
  #question: Question | undefined;

  constructor() {
    const { attempts, failed, complete } = this.#totals;
    const totals = h(
      "dl",
      { class: "totals" },
      h("div", {}, h("dt", {}, "begun"), attempts),
      h("div", {}, h("dt", {}, "cut short"), failed),
      h("div", {}, h("dt", {}, "complete"), complete),
    );
    this.element = h(
      "div",
      { class: "workers" },
      h(
        "h1",
        {},
        "Kill a worker in mid-answer, and you still get ",
        h("em", {}, "exactly one answer"),
        ".",
      ),
      h(
        "section",
        { class: "verdict panel", "aria-label": "Verdict" },
        totals,
        this.#storyBox,
      ),
      h(
        "section",
        {
          class: "panel conversation",
          "aria-labelledby": "conversation-title",
        },
        h("h2", { id: "conversation-title" }, "What your user sees"),
        h(
          "div",
          { class: "buttons" },
          this.#askButton,
          this.#killButton,
          this.#freezeButton,
        ),
        h("p", { class: "question" }, QUESTION),
        this.#reply,
      ),
      h(
        "div",
        { class: "backstage" },
        h(
          "section",
          { class: "cards", "aria-label": "Workers" },
          ...this.#cards.map(({ element }) => element),
        ),
        h(
          "section",
          { class: "panel", "aria-labelledby": "attempts-title" },
          h("h2", { id: "attempts-title" }, "Streams that arrived"),
          this.#attempts,
        ),
      ),
    );
  }

  show(): void {
    this.#refresh();
  }

  #ask(): void {
    this.#question?.stop();
    this.#question = new Question(() => this.#refresh());
    this.#refresh();
  }

  /** Returns the worker that can be killed or frozen now. */
  #victim(): Supervisor | undefined {
    if (!this.#question || this.#question.attempts.length >= ATTEMPTS_MAX) {
      return undefined;
    }
    return this.#question.workers.find(({ state }) => state === "writing");
  }

  #refresh(): void {
    const attempts = this.#question?.attempts ?? [];
    const { state, headline, story } = verdict(this.#question);
    this.#storyBox.dataset.state = state;
    setText(this.#headline, headline);
    setText(this.#story, story);

    setText(this.#totals.attempts, attempts.length);
    setText(this.#totals.failed, withStatus(attempts, "failed").length);
    setText(this.#totals.complete, withStatus(attempts, "complete").length);
    this.#totals.complete.className = state;

    setEnabled(this.#askButton, state !== "running");
    setEnabled(this.#killButton, this.#victim() !== undefined);
    setEnabled(this.#freezeButton, this.#victim() !== undefined);

    const latest = attempts.at(-1);
    this.#reply.dataset.status = latest?.status ?? "none";
    setText(this.#author, latest?.metadata.worker ?? "No answer yet");
    setText(this.#text, latest?.text ?? "");

    for (const [index, card] of this.#cards.entries()) {
      card.refresh(this.#question?.workers[index]);
    }
    const items = attempts.map(attemptItem);
    this.#attempts.replaceChildren(
      ...(items.length > 0 ? items : [h("li", { class: "none" }, "None yet.")]),
    );
  }
}

class WorkerCard {
  readonly element: HTMLElement;
  readonly #state = h("span", { class: "pill" });
  readonly #note = h("p", { class: "kind" });

  constructor(name: string, colour: string) {
    this.element = h(
      "article",
      { class: `card ${colour}` },
      h("h3", {}, name, this.#state),
      this.#note,
    );
  }

  refresh(worker: Supervisor | undefined): void {
    this.element.dataset.worker = worker?.state ?? "off";
    setText(this.#state, worker?.state ?? "off");
    setText(
      this.#note,
      worker?.note ?? "It runs in a thread of this page, with its own socket.",
    );
  }
}

function verdict(question: Question | undefined): Verdict {
  if (!question) {
    return {
      state: "idle",
      headline: "Two workers share a queue",
      story: "Ask the question. Then kill or freeze the one that answers.",
    };
  }
  const { attempts, workers, failure } = question;
  const [answer, secondAnswer] = withStatus(attempts, "complete");
  if (secondAnswer) {
    return {
      state: "bad",
      headline: "More than one answer is complete",
      story: "That is a bug in the gateway.",
    };
  }
  if (answer && answer.text !== ANSWER) {
    return {
      state: "bad",
      headline: "The answer is damaged",
      story: "It differs from what the worker wrote.",
    };
  }
  if (answer) {
    return {
      state: "good",
      headline: "Exactly one answer is complete",
      story: `${answer.metadata.worker} wrote it, and every word arrived once and in order.`,
    };
  }
  if (failure) {
    return {
      state: "failed",
      headline: "That did not work",
      story: `Ask again. The reason: ${failure}`,
    };
  }

  const latest = attempts.at(-1);
  if (!latest) {
    return running(
      "Asking …",
      "If this takes long, check that the gateway is running.",
    );
  }
  const author = latest.metadata.worker;
  if (latest.status === "failed") {
    return running(
      `The gateway ended the stream: ${latest.error?.name}`,
      "The job goes back to the queue, for another attempt.",
    );
  }
  if (
    workers.some(
      ({ name, state }) =>
        name === author && (state === "killed" || state === "frozen"),
    )
  ) {
    return running(
      `${author} has gone silent`,
      "Nobody renews its lease on the job, so that will run out.",
    );
  }
  if (attempts.length === 1) {
    return running(`${author} is answering`, "Kill it or freeze it now.");
  }
  const advice =
    attempts.length < ATTEMPTS_MAX
      ? "You can break this one too."
      : "Let this one finish.";
  return running(
    `${author} has started over`,
    `Its text has replaced the half answer. ${advice}`,
  );
}

function running(headline: string, story: string): Verdict {
  return { state: "running", headline, story };
}

function withStatus(
  attempts: StreamText[],
  wanted: StreamText["status"],
): StreamText[] {
  return attempts.filter(({ status }) => status === wanted);
}

function attemptItem({
  metadata,
  text,
  status,
  error,
}: StreamText): HTMLElement {
  const state = { open: "running", complete: "good", failed: "failed" }[status];
  const words = text.match(/\S+/g)?.length ?? 0;
  return h(
    "li",
    { "data-state": state },
    `${metadata.worker} · ${words} ${words === 1 ? "word" : "words"} · `,
    h("b", {}, error?.name ?? status),
  );
}

function total(key: string): HTMLElement {
  return h("dd", { "data-total": key });
}

function button(
  id: string,
  title: string,
  hint: string,
  action: () => void,
): HTMLButtonElement {
  const element = h(
    "button",
    { type: "button", id: `workers-${id}` },
    h("b", {}, title),
    h("small", {}, hint),
  );
  onClick(element, action);
  return element;
}
