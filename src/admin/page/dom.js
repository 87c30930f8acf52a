/** Makes elements. Text never becomes markup: the page's security policy forbids it. */

/** An element with attributes and children. An attribute that is a function is a listener. `false` and `null` are left out. */
export function h(tag, attributes = {}, ...children) {
  const isSvg = tag === "svg" || tag === "path";
  const element = isSvg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (isThere(value)) element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.flat().filter(isThere));
  return element;
}

/** Replaces the children only if they differ, so that focus and selected text survive an update. */
export function fill(element, ...children) {
  const fresh = [...h("div", {}, ...children).childNodes];
  const old = element.childNodes;
  if (fresh.length !== old.length || fresh.some((node, at) => !node.isEqualNode(old[at]))) element.replaceChildren(...fresh);
}

function isThere(value) {
  return value !== false && value !== null && value !== undefined;
}
