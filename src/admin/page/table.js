/** A table that is updated in place, so that keyboard focus stays on its row. */
import { h, setChildren } from "./dom.js";

export class Table {
  #columns;
  #rows = new Map();
  #body = h("tbody");
  #emptyMessage = h("p", { class: "empty" }, "Loading…");
  #table;

  /** Each column is `[title, cell(row), classes]`. A column of the class `wide` is hidden on narrow screens. */
  constructor(label, columns) {
    this.#columns = columns;
    const head = h(
      "tr",
      {},
      columns.map(([title, , classes]) =>
        h("th", { scope: "col", class: classes }, title),
      ),
    );
    this.#table = h(
      "table",
      { "aria-label": label, hidden: true },
      h("thead", {}, head),
      this.#body,
    );
    this.element = h("div", {}, this.#table, this.#emptyMessage);
  }

  /** Shows the rows, or `emptyText` if there are none. */
  show(rows, emptyText) {
    const focused = document.activeElement;
    const newRows = new Map(rows.map((row, index) => this.#update(row, index)));
    for (const [key, element] of this.#rows)
      if (!newRows.has(key)) element.remove();
    [...newRows.values()].forEach((element, index) => {
      if (this.#body.children[index] !== element)
        this.#body.insertBefore(element, this.#body.children[index] ?? null);
    });
    if (focused !== document.activeElement)
      focused.focus({ preventScroll: true });
    this.#rows = newRows;
    this.#table.hidden = rows.length === 0;
    this.#emptyMessage.hidden = rows.length > 0;
    setChildren(this.#emptyMessage, emptyText);
  }

  /** Creates or updates a row's element. Returns `[key, element]`. */
  #update(row, index) {
    const key = `${row.hub}/${row.id ?? row.key ?? row.name ?? index}`;
    const element =
      this.#rows.get(key) ??
      h(
        "tr",
        {},
        this.#columns.map(([, , classes]) => h("td", { class: classes })),
      );
    this.#columns.forEach(([, cell], column) =>
      setChildren(element.cells[column], cell(row)),
    );
    return [key, element];
  }
}
