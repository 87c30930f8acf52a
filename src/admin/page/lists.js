/** The views that consist of one filterable list. The filters are stored in the URL, so a view can be bookmarked. */
import { poll } from "./api.js";
import {
  CONNECTION,
  ENDED_AGO,
  GROUP,
  GROUPS,
  HUB,
  ID,
  MEMBERS,
  OUTBOX,
  PENDING,
  REASON,
  REFUSALS,
  SIZE,
  STATE,
  SUBSCRIPTIONS,
  UNDELIVERED,
  USER,
} from "./columns.js";
import { h, setChildren } from "./dom.js";
import { REASONS, count, link, name, plural } from "./format.js";
import { readRoute, toHash } from "./route.js";
import { Table } from "./table.js";

const ROWS_MAX = 100;
const SEARCH_DEBOUNCE_MS = 200;

export const connections = listView({
  view: "connections",
  noun: "connection",
  title: "Connections",
  description:
    "Select one to see its groups and roles, to close it, or to revoke its user's tokens.",
  placeholder: "User or connection id",
  dropdown: {
    key: "order",
    label: "Order",
    options: [
      ["", "By user"],
      ["outbox", "Fullest outbox first"],
    ],
  },
  columns: [CONNECTION, ID, HUB, STATE, GROUPS, PENDING, SIZE, OUTBOX],
  emptyText: "No clients are connected.",
});

export const groups = listView({
  view: "groups",
  noun: "group",
  title: "Groups",
  description: "Largest first. Select one to see its members.",
  placeholder: "Group name",
  columns: [GROUP, HUB, MEMBERS],
  emptyText: "No client is in a group.",
});

export const subscriptions = listView({
  view: "subscriptions",
  noun: "subscription",
  title: "Subscriptions",
  description:
    "Fullest backlog first. At 100%, publishes to its groups are refused. Select one to see its messages.",
  placeholder: "Subscription name",
  columns: SUBSCRIPTIONS,
  emptyText:
    "No hub has a subscription. Create one with oncewire subscription create.",
});

export const refusals = listView({
  view: "refusals",
  noun: "refusal",
  title: "Refused connections and requests",
  description: "The latest that this gateway refused. Repeats share a row.",
  placeholder: "User, group or subscription",
  columns: REFUSALS,
  emptyText:
    "This gateway has refused no connection and no request since it started.",
});

export const endedSessions = listView({
  view: "ended-sessions",
  noun: "ended session",
  title: "Recently ended sessions",
  description:
    "Sessions that ended on this gateway: the last 100 for each reason.",
  placeholder: "User or connection id",
  dropdown: {
    key: "reason",
    label: "Reason",
    options: [
      ["", "All reasons"],
      ...Object.entries(REASONS).map(([key, [text]]) => [key, text]),
    ],
  },
  columns: [USER, ID, HUB, REASON, UNDELIVERED, ENDED_AGO],
  emptyText: "No session has ended on this gateway since it started.",
});

/** Creates a view of the list whose name in the URL and in the API is `view`. */
function listView({
  view,
  noun,
  title,
  description,
  placeholder,
  dropdown,
  columns,
  emptyText,
}) {
  return (filters, signal) => {
    const [table, total, chips] = [
      new Table(title, columns),
      h("p", { class: "total" }),
      h("div", { class: "chips" }),
    ];
    let polling, debounceTimer;

    function restartPolling() {
      polling?.abort();
      polling = new AbortController();
      setChildren(
        chips,
        ["hub", "group"].filter((key) => filters.has(key)).map(chip),
      );
      const onPermanentError = (error) => {
        table.show([], error.message);
        setChildren(total);
      };
      poll(`${view}?${filters}&limit=${ROWS_MAX}`, show, {
        signal: AbortSignal.any([signal, polling.signal]),
        onPermanentError,
      });
    }

    function show(list) {
      table.show(
        list.rows,
        [...filters.keys()].some((key) => key !== "order")
          ? `No ${noun} matches.`
          : emptyText,
      );
      const prefix =
        list.total > list.rows.length &&
        `The first ${count(list.rows.length)} of `;
      setChildren(
        total,
        prefix,
        plural(list.total, noun),
        !list.isComplete && ". The list timed out and is incomplete.",
      );
    }

    function setFilter(key, value) {
      if (signal.aborted) return;
      if (value) filters.set(key, value);
      else filters.delete(key);
      history.replaceState(null, "", toHash({ ...readRoute(), filters }));
      restartPolling();
    }

    function chip(key) {
      const removeIcon = h(
        "span",
        { role: "img", "aria-label": "remove this filter" },
        "×",
      );
      return link(
        view,
        [...filters].filter(([other]) => other !== key),
        `${key}: `,
        name(filters.get(key)),
        removeIcon,
      );
    }

    function input({ target }) {
      clearTimeout(debounceTimer);
      debounceTimer = setTimeout(
        () => setFilter("search", target.value.trim()),
        SEARCH_DEBOUNCE_MS,
      );
    }

    const search = h("input", {
      type: "search",
      "aria-label": "Search",
      "aria-keyshortcuts": "/",
      placeholder,
      value: filters.get("search"),
      input,
    });
    const options = dropdown?.options.map(([value, text]) =>
      h(
        "option",
        { value, selected: filters.get(dropdown.key) === value },
        text,
      ),
    );
    const select =
      dropdown &&
      h(
        "select",
        {
          "aria-label": dropdown.label,
          change: ({ target }) => setFilter(dropdown.key, target.value),
        },
        options,
      );
    restartPolling();
    return [
      h("div", { class: "lead" }, h("h1", {}, title), h("p", {}, description)),
      h(
        "section",
        { class: "panel" },
        h("div", { class: "filters" }, search, select, chips, total),
        table.element,
      ),
    ];
  };
}
