/** How numbers, names and states are shown. */
import { h } from "./dom.js";

/** Characters that are invisible or change the direction of text. Emoji and some scripts need the two joiners. */
const HIDDEN = /(?![\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** Why a session ended: the words, and how worrying it is. */
export const REASONS = {
  client_closed: ["Client left", "plain"],
  closed_by_application: ["Closed on request", "plain"],
  expired: ["Did not come back", "warn"],
  outbox_full: ["Outbox full", "bad"],
  shed: ["Out of memory", "bad"],
  protocol_violation: ["Broke the protocol", "bad"],
  stopped: ["Gateway stopped", "plain"],
  restarted: ["Gateway restarted", "plain"],
};

/** A name that a client chose. */
export function name(text) {
  const visible = text.replace(HIDDEN, (hidden) => `\\u{${hidden.codePointAt(0).toString(16)}}`);
  return h("bdi", { title: visible }, visible);
}

export function user(text) {
  return text ? name(text) : h("i", {}, "anonymous");
}

export function count(number) {
  return number.toLocaleString("en-US");
}

export function counted(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

export function bytes(number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(number, 1)) / 10));
  return `${Number((number / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

export function badge(text, tone = "plain") {
  return h("span", { class: `badge ${tone}` }, text);
}

export function health(word) {
  return badge(word, { ready: "good", starting: "warn", stopping: "warn", stopped: "plain" }[word] ?? "bad");
}

export function state(connection) {
  if (connection.state === "elsewhere") return badge(`on ${connection.node}`);
  return badge(connection.state, { connected: "good", away: "warn" }[connection.state]);
}

/** A bar that shows how near a limit is. */
export function fullness(percent) {
  const bar = h("span", { class: percent >= 80 ? "bad" : percent >= 50 ? "warn" : "good" });
  bar.style.width = `${Math.min(Math.ceil(percent), 100)}%`;
  const text = percent > 0 && percent < 1 ? "<1" : Math.floor(percent);
  return h("span", { class: "fullness" }, h("span", { class: "track" }, bar), h("span", {}, `${text}%`));
}

/** A link to a view with filters. */
export function link(view, filters, ...children) {
  return h("a", { href: `#/${view}?${new URLSearchParams(filters)}` }, ...children);
}
