/** A table that is updated in place, so that keyboard focus stays on its row, or in the table once that row is gone. */
import { h, setChildren } from "./dom.js";

/** @typedef {[title: string, cell: (row: any) => import("./dom.js").Content, classes?: string]} Column */

/** The width of a column with one of these classes, in rem. The other columns share the rest. */
const WIDTHS = {
  number: 6.25,
  id: 7.5,
  hub: 7.5,
  request: 7.5,
  state: 9.5,
  reason: 9.5,
  outbox: 9.5,
  error: 10.5,
  message: 19,
};
/** What each of the other columns needs, in rem. With less, the table stacks the cells of each row. */
const SHARED_WIDTH_MIN = 8;

export class Table {
  #columns;
  #rows = new Map();
  #body = h("tbody");
  #emptyMessage = h("p", { class: "empty" }, "Loading…");
  #table;

  /**
   * @param {string} label
   * @param {Column[]} columns
   */
  constructor(label, columns) {
    this.#columns = columns;
    const head = h("tr");
    let widthNeeded = 0;
    for (const [title, , classes] of columns) {
      const cell = h("th", { scope: "col", class: classes }, title);
      const kind = [...cell.classList].find((name) => name in WIDTHS);
      if (kind) cell.style.width = `${WIDTHS[kind]}rem`;
      widthNeeded += WIDTHS[kind] ?? SHARED_WIDTH_MIN;
      head.append(cell);
    }
    this.#table = h(
      "table",
      { "aria-label": label, hidden: true },
      h("thead", {}, head),
      this.#body,
    );
    const frame = h("div", { class: "table-frame" }, this.#table);
    frame.style.setProperty("--width-needed", `${widthNeeded}rem`);
    this.element = h("div", { tabindex: -1 }, frame, this.#emptyMessage);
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
      (focused.isConnected ? focused : this.element).focus({
        preventScroll: true,
      });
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
        this.#columns.map(([title, , classes]) =>
          h("td", { class: classes, "data-title": title }),
        ),
      );
    this.#columns.forEach(([, cell], column) =>
      setChildren(element.cells[column], cell(row)),
    );
    return [key, element];
  }
}
