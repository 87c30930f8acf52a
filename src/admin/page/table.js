/** A table that is updated in place, so that the keyboard's focus stays on its row. */
import { fill, h } from "./dom.js";

export class Table {
  #columns;
  #rows = new Map();
  #body = h("tbody");
  #note = h("p", { class: "empty" }, "Loading…");
  #table;

  /** Each column is `[title, cell(row), classes]`. A column of the class `wide` is left out on a phone. */
  constructor(label, columns) {
    this.#columns = columns;
    const head = h("tr", {}, columns.map(([title, , classes]) => h("th", { scope: "col", class: classes }, title)));
    this.#table = h("table", { "aria-label": label, hidden: true }, h("thead", {}, head), this.#body);
    this.element = h("div", {}, this.#table, this.#note);
  }

  /** Shows the rows, or the text `empty` if there is none. */
  show(rows, empty) {
    const focused = document.activeElement;
    const shown = new Map(rows.map((row) => this.#update(row)));
    for (const [key, line] of this.#rows) if (!shown.has(key)) line.remove();
    [...shown.values()].forEach((line, at) => {
      if (this.#body.children[at] !== line) this.#body.insertBefore(line, this.#body.children[at] ?? null);
    });
    if (focused !== document.activeElement) focused.focus({ preventScroll: true });
    this.#rows = shown;
    this.#table.hidden = rows.length === 0;
    this.#note.hidden = rows.length > 0;
    fill(this.#note, empty);
  }

  #update(row) {
    const key = `${row.hub}/${row.id ?? row.name}`;
    const line = this.#rows.get(key) ?? h("tr", {}, this.#columns.map(([, , classes]) => h("td", { class: classes })));
    this.#columns.forEach(([, cell], at) => fill(line.cells[at], cell(row)));
    return [key, line];
  }
}
