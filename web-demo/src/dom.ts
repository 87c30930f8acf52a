/** DOM helpers. */

type Child = Node | string | false | undefined;

/**
 * Creates an element. An attribute value of `true` sets an empty attribute;
 * `false` and `undefined` are skipped.
 */
export function h<K extends keyof HTMLElementTagNameMap>(
  tag: K,
  attributes: Record<string, string | number | boolean | undefined> = {},
  ...children: Child[]
): HTMLElementTagNameMap[K] {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== false && value !== undefined) {
      element.setAttribute(name, value === true ? "" : String(value));
    }
  }
  element.append(
    ...children.filter(
      (child): child is Node | string => child !== false && child !== undefined,
    ),
  );
  return element;
}

/**
 * Sets an element's text only if it differs, which avoids needless repaints and
 * screen reader announcements.
 */
export function setText(element: Element, text: string | number): void {
  const string = String(text);
  if (element.textContent !== string) element.textContent = string;
}

export function onClick(element: HTMLElement, listener: () => void): void {
  element.addEventListener("click", listener);
}

/**
 * Returns the resolved value of a CSS custom property, such as a colour for a
 * canvas.
 */
export function cssValue(name: string): string {
  return getComputedStyle(document.documentElement)
    .getPropertyValue(name)
    .trim();
}

export function isMotionReduced(): boolean {
  return matchMedia("(prefers-reduced-motion: reduce)").matches;
}
