/** The admin page: sign-in, the choice of the view, and the header's buttons. It has no build step and no dependencies. */
import { hasKey, news, poll, setKey, setPaused } from "./api.js";
import { fill, h } from "./dom.js";
import { connections, ends, groups } from "./lists.js";
import { overview } from "./overview.js";

/** Each takes its filters and a signal that ends it, and returns its elements. */
const VIEWS = { overview, connections, groups, ends };
const THEMES = ["auto", "light", "dark"];
const THEME_KEY = "oncewire/theme";

const [main, nav, pause, theme, signOut, trouble] = ["main", "nav", "#pause", "#theme", "#sign-out", "#trouble"].map((selector) =>
  document.querySelector(selector),
);
let shown = new AbortController();

/** Ends what is shown, and returns the signal for what comes next. */
function next({ isInside }) {
  shown.abort();
  shown = new AbortController();
  document.querySelector("dialog")?.close();
  nav.hidden = pause.hidden = !isInside;
  signOut.hidden = !isInside || !hasKey();
  return shown.signal;
}

/** Tries the key. `oncewire dev` lets us in without one. */
function enter() {
  poll("overview", route, { signal: next({ isInside: false }) });
}

function route() {
  const [, wanted, query] = /^[#/]*([^?]*)(.*)/.exec(location.hash);
  const view = Object.hasOwn(VIEWS, wanted) ? wanted : "overview";
  main.replaceChildren(...VIEWS[view](new URLSearchParams(query), next({ isInside: true })));
  for (const link of nav.children) link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  document.title = `${nav.querySelector("[aria-current]").textContent} · Oncewire admin`;
}

function lock(error) {
  const isWrong = hasKey();
  setKey(null);
  next({ isInside: false });
  const content = error.code === "unauthorized" ? signIn(isWrong) : [h("h1", {}, "No access"), h("p", {}, error.message)];
  main.replaceChildren(h("div", { class: "panel door" }, content));
  main.querySelector("input")?.focus();
}

function signIn(isWrong) {
  // It has no name, so no browser can put it into a URL. Other characters than these do not fit into a header.
  const key = h("input", { type: "password", id: "key", autocomplete: "current-password", required: true, pattern: "[ -~]+" });
  function submit(event) {
    event.preventDefault();
    setKey(key.value.trim());
    enter();
  }
  return [
    h("h1", {}, "Sign in"),
    h("p", {}, "Enter this gateway's ", h("code", {}, "admin_key"), ". Only this tab keeps it."),
    h(
      "form",
      { submit },
      h("label", { for: "key" }, "Admin key"),
      key,
      isWrong && h("p", { class: "bad", role: "alert" }, "This key is wrong, or it has been replaced."),
      h("button", { class: "solid" }, "Sign in"),
    ),
  ];
}

function setTheme(chosen) {
  localStorage.setItem(THEME_KEY, chosen);
  document.documentElement.dataset.theme = chosen;
  fill(theme, "Theme", h("span", { class: "wide" }, `: ${chosen}`));
}

news.addEventListener("locked", ({ detail }) => lock(detail));
news.addEventListener("trouble", ({ detail }) => fill(trouble, detail ? `${detail} What you see may be out of date. Trying again…` : null));
theme.addEventListener("click", () => setTheme(THEMES[(THEMES.indexOf(document.documentElement.dataset.theme) + 1) % THEMES.length]));
pause.addEventListener("click", () => {
  pause.ariaPressed = pause.ariaPressed === "false";
  setPaused(pause.ariaPressed === "true");
});
signOut.addEventListener("click", () => {
  setKey(null);
  lock({ code: "unauthorized" });
});
addEventListener("hashchange", () => {
  if (nav.hidden) return;
  route();
  scrollTo(0, 0);
  main.focus({ preventScroll: true });
});
addEventListener("keydown", (event) => {
  const search = main.querySelector("[type=search]");
  if (event.key !== "/" || !search || event.target === search) return;
  event.preventDefault();
  search.focus();
});

setTheme(localStorage.getItem(THEME_KEY) ?? "auto");
enter();
