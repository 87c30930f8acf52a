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
 * Enables or disables a button. Use it in place of the attribute `disabled`,
 * which takes the keyboard's focus away from the button.
 */
export function setEnabled(button: HTMLElement, isEnabled: boolean): void {
  button.ariaDisabled = String(!isEnabled);
}

/**
 * Makes all buttons in `root` ignore a click while `setEnabled` has disabled
 * them. They also ignore the second click of a double click, which would repeat
 * the action, or press a button that the first click has put under the pointer.
 */
export function guardButtons(root: HTMLElement): void {
  const guard = (event: MouseEvent) => {
    const button = (event.target as Element).closest("button");
    if (button === null) return;
    if (button.ariaDisabled !== "true" && event.detail <= 1) return;
    event.preventDefault();
    event.stopPropagation();
  };
  root.addEventListener("click", guard, { capture: true });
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
