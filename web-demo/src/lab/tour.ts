/** The guided tour: three buttons that inject increasingly severe faults. */
import { h, onClick, setEnabled, setText } from "../dom.js";
import type { Incident } from "./incident.js";
import { FLOOD_MESSAGES, type Lab, STALL_MS } from "./lab.js";
import { NextSteps } from "./next_steps.js";

interface Fault {
  title: string;
  hint: string;
  /** Injects the fault. Undefined while that is not possible. */
  inject?: () => Promise<Incident>;
}

export class Tour {
  readonly element: HTMLElement;
  /** Appears when the last step has ended. */
  readonly nextSteps = new NextSteps();
  readonly #lab: Lab;
  readonly #steps = [1, 2, 3].map((number) => new Step(number));

  constructor(lab: Lab) {
    this.#lab = lab;
    for (const [index, step] of this.#steps.entries()) {
      onClick(step.button, () => void this.#press(step, index));
    }
    this.element = h(
      "ol",
      { class: "tour", "aria-label": "Tour" },
      ...this.#steps.map(({ button }) => h("li", {}, button)),
    );
  }

  refresh(): void {
    const isFree = this.#isFree();
    for (const [index, fault] of this.#faults().entries()) {
      const step = this.#steps[index];
      step?.show(
        fault,
        isFree && fault.inject !== undefined,
        isFree && step === this.#next(),
      );
    }
  }

  async #press(step: Step, index: number): Promise<void> {
    const inject = this.#faults()[index]?.inject;
    if (!this.#isFree() || inject === undefined) return;
    step.state = "running";
    step.state = (await inject()).state;
    if (step === this.#steps.at(-1)) this.nextSteps.show();
    this.refresh();
    // Move the focus on, so that pressing Enter three times completes the tour.
    if (document.activeElement === step.button) {
      this.#next()?.button.focus({ preventScroll: true });
    }
  }

  #isFree(): boolean {
    return (
      this.#lab.isReady && this.#steps.every(({ state }) => state !== "running")
    );
  }

  #next(): Step | undefined {
    return this.#steps.find(({ state }) => state === "new");
  }

  #faults(): Fault[] {
    const lab = this.#lab;
    const [[publisher], [subscriber]] = [lab.publishers, lab.subscribers];
    return [
      {
        title: "Freeze a subscriber",
        hint: `no signal for ${STALL_MS / 1000} seconds`,
        inject: () => lab.injectFault("stall", subscriber),
      },
      {
        title: "Cut off a publisher",
        hint: "in the middle of a send",
        inject: () => lab.injectFault("lose-next-ack", publisher),
      },
      lab.status?.canRestart === false
        ? {
            title: "Flood the gateway",
            hint: `${FLOOD_MESSAGES.toLocaleString("en")} messages at once`,
            inject: () => lab.flood(),
          }
        : {
            title: "Kill the gateway",
            hint: "with a real kill -9",
            ...(lab.knowsGateways && { inject: () => lab.kill(subscriber) }),
          },
    ];
  }
}

class Step {
  readonly button: HTMLButtonElement;
  state: "new" | Incident["state"] = "new";
  readonly #badge = h("span", { class: "badge", "aria-hidden": "true" });
  readonly #title = h("b");
  readonly #hint = h("small");

  constructor(private readonly number: number) {
    this.button = h(
      "button",
      { type: "button", id: `tour-${number}` },
      this.#badge,
      this.#title,
      this.#hint,
    );
  }

  show({ title, hint }: Fault, canPress: boolean, isNext: boolean): void {
    setText(
      this.#badge,
      {
        new: this.number,
        running: this.number,
        good: "✓",
        bad: "!",
        failed: "!",
      }[this.state],
    );
    setText(this.#title, title);
    setText(this.#hint, hint);
    this.button.dataset.state = this.state;
    this.button.classList.toggle("primary", isNext);
    setEnabled(this.button, canPress);
  }
}
