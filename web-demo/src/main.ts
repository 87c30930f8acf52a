/**
 * The page's entry point: routing between its views, the links to other pages,
 * and the theme button.
 */
import "./styles/base.css";
import "./styles/lab.css";
import "./styles/tour.css";
import "./styles/guard.css";
import "./styles/chat.css";
import "./styles/workers.css";
import "./styles/docs.css";

import { ChatView } from "./chat/chat_view.js";
import { DocsView } from "./docs_view.js";
import { guardButtons, h, onClick, setText } from "./dom.js";
import { gatewayLinks, type GatewayLinks } from "./gateway.js";
import { LabView } from "./lab/lab_view.js";
import { applyTheme, setTheme, theme, type Theme } from "./theme.js";
import { WorkersView } from "./workers/workers_view.js";

interface View {
  readonly element: HTMLElement;
  readonly title: string;
  /** Called each time the view is shown. */
  show(): void;
}

const viewFactories = new Map<string, () => View>([
  ["lab", () => new LabView()],
  ["chat", () => new ChatView()],
  ["workers", () => new WorkersView()],
  ["docs", () => new DocsView()],
]);
const views = new Map<string, View>();
const main = document.querySelector("main") as HTMLElement;

function route(): void {
  const wanted = location.hash.slice(1);
  const name = viewFactories.has(wanted) ? wanted : "lab";
  const view = views.get(name) ?? viewFactories.get(name)?.();
  if (view === undefined) return;
  views.set(name, view);
  if (!main.contains(view.element)) main.replaceChildren(view.element);
  for (const link of document.querySelectorAll("nav a")) {
    if (link.getAttribute("href") === `#${name}`) {
      link.setAttribute("aria-current", "page");
    } else {
      link.removeAttribute("aria-current");
    }
  }
  document.title = `${view.title} · Oncewire`;
  view.show();
}

/** These links open a new tab, so that the lab and the chat go on. */
function showLinks({ admin, docs }: GatewayLinks): void {
  const docsLink = document.querySelector("#docs-link") as HTMLAnchorElement;
  if (docs !== null) {
    docsLink.href = docs;
    docsLink.target = "_blank";
  }
  if (admin !== null) {
    docsLink.after(h("a", { href: admin, target: "_blank" }, "Admin"));
  }
}

const themes: Theme[] = ["auto", "light", "dark"];
const toggle = document.querySelector("#theme") as HTMLButtonElement;

function showTheme(): void {
  applyTheme();
  toggle.dataset.chosen = theme();
  setText(toggle.lastElementChild as Element, theme());
}

onClick(toggle, () => {
  setTheme(themes[(themes.indexOf(theme()) + 1) % themes.length] ?? "auto");
  showTheme();
});

onClick(document.querySelector(".skip") as HTMLElement, () => main.focus());
if (!("locks" in navigator)) {
  main.before(
    h(
      "p",
      { class: "notice" },
      "Sessions will not survive a reload. That needs https or localhost, and a browser with Web Locks.",
    ),
  );
}
guardButtons(main);
showTheme();
addEventListener("hashchange", route);
route();
// The views report a gateway that can't be reached.
gatewayLinks().then(showLinks, () => {});
