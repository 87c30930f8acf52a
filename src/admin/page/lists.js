/** The views that are one list with filters. The filters are in the address, so a view can be bookmarked. */
import { poll } from "./api.js";
import { CONNECTION, GROUP, GROUPS, GROUP_HUB, HUB, ID, MEMBERS, OUTBOX, REASON, SIZE, STATE, USER, WAITING, WHEN } from "./columns.js";
import { fill, h } from "./dom.js";
import { REASONS, count, counted, link, name } from "./format.js";
import { Table } from "./table.js";

const ROWS = 100;
const TYPING_PAUSE_MS = 200;

export const connections = list({
  noun: "connection",
  title: "Connections",
  about: "Choose one to see its groups, or to close it.",
  hint: "User or connection id",
  choice: { key: "order", label: "Order", options: [["", "By user"], ["outbox", "Fullest outbox first"]] },
  columns: [CONNECTION, ID, HUB, STATE, GROUPS, WAITING, SIZE, OUTBOX],
  empty: "Nobody is connected.",
});

export const groups = list({
  noun: "group",
  title: "Groups",
  about: "The largest first. Choose one to see its members.",
  hint: "Group name",
  columns: [GROUP, GROUP_HUB, MEMBERS],
  empty: "No client is in a group.",
});

export const ends = list({
  noun: "end",
  title: "Recent ends",
  about: "Sessions that ended on this gateway: the last 100 for each reason.",
  hint: "User or connection id",
  choice: { key: "reason", label: "Reason", options: [["", "All reasons"], ...Object.entries(REASONS).map(([key, [text]]) => [key, text])] },
  columns: [USER, ID, HUB, REASON, WHEN],
  empty: "No session has ended on this gateway since its start.",
});

function list({ noun, title, about, hint, choice, columns, empty }) {
  const view = `${noun}s`;
  return (filters, signal) => {
    const [table, total, chips] = [new Table(title, columns), h("p", { class: "total" }), h("div", { class: "chips" })];
    let polling, typing;

    function start() {
      polling?.abort();
      polling = new AbortController();
      fill(chips, ["hub", "group"].filter((key) => filters.has(key)).map(chip));
      const refused = (error) => {
        table.show([], error.message);
        fill(total);
      };
      poll(`${view}?${filters}&limit=${ROWS}`, show, { signal: AbortSignal.any([signal, polling.signal]), refused });
    }

    function show(found) {
      table.show(found.rows, [...filters.keys()].some((key) => key !== "order") ? `No ${noun} matches.` : empty);
      const first = found.total > found.rows.length && `The first ${count(found.rows.length)} of `;
      fill(total, first, counted(found.total, noun), !found.isComplete && ". The list took too long, and some are missing.");
    }

    function set(key, value) {
      if (signal.aborted) return;
      if (value) filters.set(key, value);
      else filters.delete(key);
      history.replaceState(null, "", `#/${view}?${filters}`);
      start();
    }

    function chip(key) {
      const cross = h("span", { role: "img", "aria-label": "remove this filter" }, "×");
      return link(view, [...filters].filter(([other]) => other !== key), `${key}: `, name(filters.get(key)), cross);
    }

    function input({ target }) {
      clearTimeout(typing);
      typing = setTimeout(() => set("search", target.value.trim()), TYPING_PAUSE_MS);
    }

    const search = h("input", { type: "search", "aria-label": "Search", "aria-keyshortcuts": "/", placeholder: hint, value: filters.get("search"), input });
    const options = choice?.options.map(([value, text]) => h("option", { value, selected: filters.get(choice.key) === value }, text));
    const select = choice && h("select", { "aria-label": choice.label, change: ({ target }) => set(choice.key, target.value) }, options);
    start();
    return [
      h("div", { class: "lead" }, h("h1", {}, title), h("p", {}, about)),
      h("section", { class: "panel" }, h("div", { class: "filters" }, search, select, chips, total), table.element),
    ];
  };
}
