/** The large counters: the sums over all subscribers. */
import { h, setText } from "../dom.js";
import { harmOf, tally, type Tally } from "./tally.js";

const COUNTERS: [key: keyof Tally, name: string, label: string][] = [
  ["delivered", "delivered", "delivered"],
  ["missed", "missed", "missed with a\u00a0notice"],
  ["lost", "lost", "lost silently"],
  ["duplicated", "duplicated", "duplicated"],
  ["outOfOrder", "out-of-order", "out of order"],
];

export class Totals {
  readonly element = h("dl", { class: "totals" });
  readonly #outputs = new Map<keyof Tally, HTMLElement>();

  constructor() {
    for (const [key, name, label] of COUNTERS) {
      const output = h("dd", { "data-total": name }, "0");
      this.#outputs.set(key, output);
      this.element.append(h("div", {}, h("dt", {}, label), output));
    }
  }

  show(subscribers: readonly Tally[]): void {
    const totals = tally(subscribers);
    for (const [key, output] of this.#outputs) {
      setText(output, totals[key].toLocaleString("en"));
      output.dataset.value = String(totals[key]);
      if (key === "delivered") continue;
      // No zero is green beside a counter that shows harm.
      output.classList.toggle("good", harmOf(totals) === 0);
      output.classList.toggle("bad", totals[key] > 0);
    }
  }
}
