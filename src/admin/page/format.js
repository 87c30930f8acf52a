/** Formats numbers, names and states for display. */
import { h } from "./dom.js";
import { readRoute, toHash } from "./route.js";

/** Characters that are invisible or change the direction of text. The two joiners are exempt, because emoji and some scripts need them. */
const INVISIBLE = /(?![\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

/** The label and badge tone of each reason for ending a session. */
export const REASONS = {
  client_closed: ["Client closed", "plain"],
  token_expired: ["Token expired", "plain"],
  token_revoked: ["Token revoked", "plain"],
  closed_by_application: ["Closed on request", "plain"],
  expired: ["Expired", "warn"],
  outbox_full: ["Outbox full", "bad"],
  evicted: ["Out of memory", "bad"],
  protocol_violation: ["Protocol violation", "bad"],
  stopped: ["Gateway stopped", "plain"],
  restarted: ["Gateway restarted", "plain"],
};

/** Renders an untrusted name, with invisible characters shown as escapes. */
export function name(text) {
  const visible = text.replace(
    INVISIBLE,
    (character) => `\\u{${character.codePointAt(0).toString(16)}}`,
  );
  return h("bdi", { title: visible }, visible);
}

export function user(text) {
  return text ? name(text) : h("i", {}, "anonymous");
}

export function count(number) {
  return number.toLocaleString("en-US");
}

/** Formats a count with its noun, such as "1 hub" or "2 hubs". */
export function plural(number, noun) {
  return `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
}

export function bytes(number) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(number, 1)) / 10));
  return `${Number((number / 1024 ** power).toFixed(1))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  const [size, unit] = [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
  ].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

/** Renders an RFC 3339 time in the browser's time zone. */
export function time(text) {
  const style = { dateStyle: "medium", timeStyle: "long", hourCycle: "h23" };
  const local = new Date(text).toLocaleString("en-US", style);
  return h("time", { datetime: text }, local);
}

export function badge(text, tone = "plain") {
  return h("span", { class: `badge ${tone}` }, text);
}

export function health(status) {
  return badge(
    status,
    { ready: "good", starting: "warn", stopping: "warn", stopped: "plain" }[
      status
    ] ?? "bad",
  );
}

export function state(connection) {
  if (connection.state === "remote") return badge(`on ${connection.node}`);
  if (connection.state === "away") {
    return badge(`away on ${connection.node}`, "warn");
  }
  const tones = { connected: "good", silent: "warn", disconnected: "warn" };
  return badge(connection.state, tones[connection.state]);
}

/** Renders a bar that shows the used percentage of a limit. */
export function usageBar(percent) {
  const bar = h("span", {
    class: percent >= 80 ? "bad" : percent >= 50 ? "warn" : "good",
  });
  bar.style.width = `${Math.min(Math.ceil(percent), 100)}%`;
  const text = percent > 0 && percent < 1 ? "<1" : Math.floor(percent);
  return h(
    "span",
    { class: "usage-bar" },
    h("span", { class: "track" }, bar),
    h("span", {}, `${text}%`),
  );
}

/** Renders a link to a view with the given filters. */
export function link(view, filters, ...children) {
  return h("a", { href: toHash({ view, filters }) }, ...children);
}

/** Renders a link that opens a dialog over the current view. */
export function dialogLink(target, ...children) {
  const href = toHash({ ...readRoute(), target });
  return h("a", { href, "aria-haspopup": "dialog" }, ...children);
}
