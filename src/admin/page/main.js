/** The admin page: sign-in, routing, and the header's buttons. It has no build step and no dependencies. */
import { apiEvents, hasKey, poll, setKey, setPaused } from "./api.js";
import { openConnection } from "./connection.js";
import { ignoreRepeatedInput } from "./dialog.js";
import { h, setChildren } from "./dom.js";
import {
  connections,
  endedSessions,
  groups,
  refusals,
  subscriptions,
} from "./lists.js";
import { overview } from "./overview.js";
import { readRoute, viewHash } from "./route.js";
import { openSubscription } from "./subscription.js";

/** Each view is a function of the URL's filters and an abort signal, and returns the view's elements. */
const VIEWS = {
  overview,
  connections,
  groups,
  subscriptions,
  refusals,
  "ended-sessions": endedSessions,
};
const DIALOGS = { connection: openConnection, subscription: openSubscription };
const THEMES = ["auto", "light", "dark"];
const THEME_KEY = "oncewire/theme";

const [main, nav, pause, theme, signOut, errorBanner] = [
  "main",
  "nav",
  "#pause",
  "#theme",
  "#sign-out",
  "#connection-error",
].map((selector) => document.querySelector(selector));
let viewController = new AbortController();
/** The dialog that the address has opened. */
let dialog;

/** Aborts the current view, and returns the abort signal for the next one. */
function resetView({ isSignedIn }) {
  viewController.abort();
  viewController = new AbortController();
  closeDialog();
  nav.hidden = pause.hidden = !isSignedIn;
  signOut.hidden = !isSignedIn || !hasKey();
  return viewController.signal;
}

/** Shows the current route as soon as the API accepts a request. `oncewire dev` needs no key. */
function checkAccess() {
  poll("overview", route, { signal: resetView({ isSignedIn: false }) });
}

function route() {
  const { view: requested, filters } = readRoute();
  const view = Object.hasOwn(VIEWS, requested) ? requested : "overview";
  main.replaceChildren(
    ...VIEWS[view](filters, resetView({ isSignedIn: true })),
  );
  for (const link of nav.children)
    link.ariaCurrent = link.hash === `#/${view}` ? "page" : null;
  document.title = `${nav.querySelector("[aria-current]").textContent} · Oncewire admin`;
  showDialog();
}

/** Shows the dialog that the address names, if any. When the user closes it, the address goes back to that of the view. */
function showDialog() {
  closeDialog();
  const { target } = readRoute();
  if (!target) return;
  dialog = DIALOGS[target.kind](target);
  dialog.signal.addEventListener("abort", returnToView);
}

function returnToView() {
  location.hash = viewHash();
}

/** Closes the dialog, and leaves the address as it is. */
function closeDialog() {
  dialog?.signal.removeEventListener("abort", returnToView);
  dialog?.close();
}

function showAccessDenied(error) {
  const wasKeyRefused = hasKey();
  setKey(null);
  resetView({ isSignedIn: false });
  const content =
    error.code === "Error.Unauthorized"
      ? signInForm(wasKeyRefused)
      : [h("h1", {}, "No access"), h("p", {}, error.message)];
  main.replaceChildren(h("div", { class: "panel sign-in" }, content));
  main.querySelector("input")?.focus();
}

function signInForm(wasKeyRefused) {
  // The input has no name, so a browser can never submit it in a URL. The pattern allows only characters valid in a header.
  const key = h("input", {
    type: "password",
    id: "key",
    autocomplete: "current-password",
    required: true,
    pattern: "[ -~]+",
  });
  function submit(event) {
    event.preventDefault();
    setKey(key.value.trim());
    checkAccess();
  }
  return [
    h("h1", {}, "Sign in"),
    h(
      "p",
      {},
      "Enter this gateway's ",
      h("code", {}, "admin_key"),
      ". It is stored only in this tab.",
    ),
    h(
      "form",
      { submit },
      h("label", { for: "key" }, "Admin key"),
      key,
      wasKeyRefused &&
        h(
          "p",
          { class: "bad", role: "alert" },
          "This key is wrong, or it has been replaced.",
        ),
      h("button", { class: "solid" }, "Sign in"),
    ),
  ];
}

function setTheme(themeName) {
  localStorage.setItem(THEME_KEY, themeName);
  document.documentElement.dataset.theme = themeName;
  setChildren(theme, "Theme", h("span", { class: "wide" }, `: ${themeName}`));
}

apiEvents.addEventListener("denied", ({ detail }) => showAccessDenied(detail));
apiEvents.addEventListener("outage", ({ detail }) =>
  setChildren(errorBanner, detail),
);
theme.addEventListener("click", () =>
  setTheme(
    THEMES[
      (THEMES.indexOf(document.documentElement.dataset.theme) + 1) %
        THEMES.length
    ],
  ),
);
pause.addEventListener("click", () => {
  pause.ariaPressed = pause.ariaPressed === "false";
  setPaused(pause.ariaPressed === "true");
});
signOut.addEventListener("click", () => {
  setKey(null);
  showAccessDenied({ code: "Error.Unauthorized" });
});
addEventListener("hashchange", ({ oldURL, newURL }) => {
  if (nav.hidden) return;
  // The view stays behind a dialog, with its scroll position and the link to which the focus returns.
  if (viewHash(oldURL) === viewHash(newURL)) return showDialog();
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

ignoreRepeatedInput();
setTheme(localStorage.getItem(THEME_KEY) ?? "auto");
checkAccess();
