/** A list of titles and values that is updated in place, so that focus and selected text survive. */
import { h, setChildren } from "./dom.js";

export class Fields {
  #rows;

  /** @param {Record<string, (item: any) => import("./dom.js").Content>} fields A field without a value is hidden. */
  constructor(fields) {
    this.#rows = Object.entries(fields).map(([title, value]) => ({
      value,
      term: h("dt", { hidden: true }, title),
      description: h("dd", { hidden: true }),
    }));
    this.element = h(
      "dl",
      {},
      this.#rows.flatMap(({ term, description }) => [term, description]),
    );
  }

  /** @param {unknown} item */
  show(item) {
    for (const { value, term, description } of this.#rows) {
      const content = value(item);
      term.hidden = description.hidden = !content;
      setChildren(description, content);
    }
  }
}
