/**
 * The two faults that exceed a session's limits. Each runs twice, side by side:
 * in a group with history, and in one without.
 */
import { h, onClick, setEnabled, setText } from "../dom.js";
import type { DeliveryChecker } from "./delivery_checker.js";
import type { Outcome } from "./incident.js";
import type { Lab } from "./lab.js";
import { type Limit, LimitTrial } from "./limit_trial.js";
import { describeHarm, harmOf, subtract, tally, type Tally } from "./tally.js";

const FAULTS: { limit: Limit; label: string; title: string }[] = [
  {
    limit: "overflow",
    label: "Overflow its buffer",
    title: "A subscriber’s buffer overflowed",
  },
  {
    limit: "away",
    label: "Stay away too long",
    title: "A subscriber stayed away too long",
  },
];

export class LimitsView {
  readonly element: HTMLElement;
  readonly #lab: Lab;
  readonly #sides: readonly [Side, Side];
  readonly #buttons = FAULTS.map(({ limit, label, title }) => {
    const button = h(
      "button",
      { type: "button", id: `fault-${limit}` },
      h("b", {}, label),
    );
    onClick(button, () => void this.#press(limit, title));
    return button;
  });

  constructor(lab: Lab) {
    this.#lab = lab;
    const [first, second] = lab.smallHubCheckers;
    this.#sides = [new Side(true, first), new Side(false, second)];
    this.element = h(
      "section",
      { class: "panel guard limits", "aria-labelledby": "limits-title" },
      h(
        "div",
        { class: "guard-intro" },
        h(
          "h2",
          { id: "limits-title" },
          "What if a subscriber falls too far behind?",
        ),
        h(
          "p",
          {},
          "Messages wait in the session’s outbox, a buffer that is limited in size and in time. Here both limits are tiny. Two more subscribers, with our client, exceed them.",
        ),
        h("div", { class: "buttons" }, ...this.#buttons),
      ),
      ...this.#sides.map(({ element }) => element),
    );
  }

  async #press(limit: Limit, title: string): Promise<void> {
    for (const button of this.#buttons) setEnabled(button, false);
    await this.#lab.report(title, () => this.#run(limit));
    for (const button of this.#buttons) setEnabled(button, true);
  }

  async #run(limit: Limit): Promise<Outcome> {
    const runs = [
      this.#sides[0].run(limit),
      this.#sides[1].run(limit),
    ] as const;
    // If one side fails, the other must still end before the next press.
    await Promise.allSettled(runs);
    const [kept, plain] = await Promise.all(runs);
    const total = tally([kept, plain]);
    return {
      state: harmOf(total) === 0 ? "good" : "bad",
      summary: `With history: ${verdictOf(kept)}\nWithout history: ${verdictOf(plain)}`,
      details: describeHarm(total),
    };
  }
}

/** The subscriber of a group with or without history. */
class Side {
  readonly element: HTMLElement;
  readonly #meter = h("meter", { value: 0, optimum: 0 });
  readonly #level = h("span", {}, "Outbox: empty");
  readonly #steps = h("ol", { class: "limit-steps" });
  readonly #verdict = h("b");

  constructor(
    private readonly hasHistory: boolean,
    private readonly checker: DeliveryChecker,
  ) {
    this.element = h(
      "div",
      {
        class: "guard-side",
        id: hasHistory ? "limits-kept" : "limits-plain",
        "data-state": "new",
      },
      h("h3", {}, `A group ${hasHistory ? "with" : "without"} history`),
      h("label", { class: "outbox" }, this.#level, this.#meter),
      this.#steps,
      h("p", {}, this.#verdict),
    );
  }

  async run(limit: Limit): Promise<Tally> {
    this.#steps.replaceChildren();
    this.#show("running", "");
    const trial = new LimitTrial(limit, this.hasHistory, this.checker, {
      onLevel: (messages, messagesMax) => {
        this.#meter.max = messagesMax;
        // Beyond these marks, the browser makes the meter yellow and red.
        this.#meter.low = messagesMax * 0.5;
        this.#meter.high = messagesMax * 0.8;
        this.#meter.value = messages;
        setText(this.#level, `Outbox: ${messages} of ${messagesMax} messages`);
      },
      onStep: (text) => this.#steps.append(h("li", {}, text)),
    });
    const before = tally([this.checker]);
    const change = () => subtract(tally([this.checker]), before);
    try {
      await trial.run();
      const result = change();
      this.#show(harmOf(result) === 0 ? "good" : "bad", verdictOf(result));
      return result;
    } catch (error) {
      const harm = harmOf(change()) > 0 ? ` ${verdictOf(change())}` : "";
      this.#show("failed", `That did not work.${harm}`);
      throw error;
    }
  }

  #show(state: Outcome["state"], verdict: string): void {
    this.element.dataset.state = state;
    setText(this.#verdict, verdict);
  }
}

function verdictOf(result: Tally): string {
  return harmOf(result) === 0
    ? "It caught up. Every message arrived once."
    : `${describeHarm(result).join(", ")}.`;
}
