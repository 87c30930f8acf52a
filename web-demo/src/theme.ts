/**
 * The colour theme: light, dark or the system's. The document always carries
 * the resolved theme, so styles need no media query.
 */
export type Theme = "auto" | "light" | "dark";

const KEY = "oncewire/theme";
const dark = matchMedia("(prefers-color-scheme: dark)");
const listeners = new Set<() => void>();

export function theme(): Theme {
  const stored = localStorage.getItem(KEY);
  return stored === "light" || stored === "dark" ? stored : "auto";
}

export function setTheme(chosen: Theme): void {
  if (chosen === "auto") localStorage.removeItem(KEY);
  else localStorage.setItem(KEY, chosen);
  applyTheme();
}

export function applyTheme(): void {
  const chosen = theme();
  const preferred = dark.matches ? "dark" : "light";
  document.documentElement.dataset.theme =
    chosen === "auto" ? preferred : chosen;
  for (const listener of listeners) listener();
}

/** Calls `listener` after each change of the resolved theme. */
export function onThemeChange(listener: () => void): void {
  listeners.add(listener);
}

dark.addEventListener("change", applyTheme);
