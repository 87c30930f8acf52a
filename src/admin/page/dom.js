/** DOM helpers. Text is never parsed as markup, which the page's content security policy forbids. */

/** @typedef {Node | string | false | null | undefined | Content[]} Content */

/**
 * Creates an element. A function attribute becomes an event listener. `false`, `null` and `undefined` values are skipped.
 *
 * @returns {any}
 */
export function h(tag, attributes = {}, ...children) {
  const isSvg = tag === "svg" || tag === "path";
  const element = isSvg
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (isPresent(value))
      element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter(isPresent));
  return element;
}

/** Creates a button. To disable it, set its `ariaDisabled`: unlike `disabled`, that lets it keep the keyboard's focus. */
export function button(label, onPress, classes = "") {
  function click() {
    if (element.ariaDisabled !== "true") onPress();
  }
  const element = h("button", { class: classes, click }, label);
  return element;
}

/** Replaces the children only if they differ, so that focus and selected text survive an update. */
export function setChildren(element, ...children) {
  const newNodes = [...h("div", {}, ...children).childNodes];
  const oldNodes = element.childNodes;
  const isUnchanged =
    newNodes.length === oldNodes.length &&
    newNodes.every((node, index) => node.isEqualNode(oldNodes[index]));
  if (!isUnchanged) element.replaceChildren(...newNodes);
}

function isPresent(value) {
  return value !== false && value !== null && value !== undefined;
}
