/** The dialog that changes a subscription's settings. */
import { change } from "./api.js";
import { Dialog } from "./dialog.js";
import { h } from "./dom.js";

/**
 * @typedef {object} Format
 * @property {string} pattern
 * @property {boolean} [required]
 * @property {(text: string) => unknown} parse
 */

/** @type {Format} */
const NUMBER = { pattern: "\\d+", required: true, parse: Number };
/** @type {Format} */
const NUMBERS = {
  pattern: "\\d+(, *\\d+)*",
  parse: (text) => (text ? text.split(",").map(Number) : []),
};
/** @type {Format} */
const LIMIT = {
  pattern: "\\d+",
  parse: (text) => (text ? Number(text) : null),
};
/** @type {Format} */
const RATE = { ...LIMIT, pattern: "\\d*\\.?\\d+(e-\\d+|e\\+?\\d\\d?)?" };

/** @type {Record<string, [label: string, unit: string, format: Format]>} */
const SETTINGS = {
  ackWaitSeconds: ["Lease time", "seconds", NUMBER],
  deliveriesMax: ["Attempts", "for each message", NUMBER],
  backoffSeconds: ["Retry delays", "seconds, separated by commas", NUMBERS],
  outstandingMax: ["Leases at once", "messages", NUMBER],
  deliveriesPerSecond: ["Rate limit", "leases a second; empty for none", RATE],
  retentionSeconds: ["Retention", "seconds", NUMBER],
  backlogMax: ["Backlog length limit", "messages; empty for none", LIMIT],
  backlogBytesMax: ["Backlog size limit", "bytes", NUMBER],
  delaySeconds: ["Delay after publishing", "seconds", NUMBER],
};

/**
 * @param {Dialog} parent
 * @param {string} path The subscription's API path.
 * @param {Record<string, unknown>} subscription
 */
export function openSettings(parent, path, subscription) {
  const dialog = new Dialog(parent);
  const rows = Object.keys(SETTINGS).map((id) => row(id, subscription[id]));
  const form = h("form", { id: "settings", submit }, rows);

  /** @param {SubmitEvent} event */
  function submit(event) {
    event.preventDefault();
    dialog.act(() => save(path, [...form.querySelectorAll("input")]));
  }

  dialog.open({
    title: "Settings",
    body: [form],
    actions: [
      dialog.backButton(),
      h("button", { class: "solid", form: "settings" }, "Save"),
    ],
  });
}

/**
 * @param {string} id
 * @param {unknown} value
 */
function row(id, value) {
  const [label, unit, { pattern, required }] = SETTINGS[id];
  return h(
    "label",
    {},
    h("span", {}, label, " ", h("small", { class: "muted" }, unit)),
    h("input", { id, pattern, required, value: String(value ?? "") }),
  );
}

/**
 * Sends only what was edited, so that another operator's change of the rest is kept.
 *
 * @param {string} path
 * @param {HTMLInputElement[]} inputs
 */
async function save(path, inputs) {
  /** @type {Record<string, unknown>} */
  const body = {};
  for (const { id, value, defaultValue } of inputs) {
    const [, , { parse }] = SETTINGS[id];
    if (value !== defaultValue) body[id] = parse(value);
  }
  await change("PATCH", path, body).catch((error) => {
    throw new Error(withLabels(error.message));
  });
  return "The settings are saved.";
}

/**
 * Replaces the API's names of settings with the form's labels.
 *
 * @param {string} message
 */
function withLabels(message) {
  return message.replace(/\w+/g, (word) =>
    Object.hasOwn(SETTINGS, word) ? SETTINGS[word][0] : word,
  );
}
