/**
 * The frame of every dialog. Only its body scrolls, so an outage and the result of an action are always in sight. Details,
 * settings and confirmations are dialogs within a dialog, so the browser lets Escape close only the innermost.
 */
import { apiEvents, poll } from "./api.js";
import { h, setChildren } from "./dom.js";

/** @typedef {import("./dom.js").Content} Content */

export class Dialog {
  #parent;
  #lifetime = new AbortController();
  #isBusy = false;
  #title = h("h2", { tabindex: -1, autofocus: true });
  #outage = h("p", { class: "outage", role: "alert" });
  #result = h("p", { role: "status" });
  #element = h("dialog", { class: "panel", close: () => this.close() });

  /** Aborts when the dialog closes. */
  signal = this.#lifetime.signal;

  /** @param {Dialog} [parent] The dialog from which this one is opened. */
  constructor(parent) {
    this.#parent = parent;
  }

  /** @param {{ title: Content, body: Content[], actions: Content[], isLarge?: boolean }} content */
  open({ title, body, actions, isLarge = false }) {
    this.setTitle(title);
    this.#element.classList.toggle("large", isLarge);
    this.#element.append(
      this.#title,
      this.#outage,
      h("div", { class: "dialog-body", tabindex: 0 }, body),
      this.#result,
      h("div", { class: "actions" }, actions),
    );
    const options = { signal: this.signal };
    this.#parent?.signal.addEventListener("abort", () => this.close(), options);
    apiEvents.addEventListener(
      "outage",
      (event) =>
        setChildren(this.#outage, /** @type {CustomEvent} */ (event).detail),
      options,
    );
    document.body.append(this.#element);
    this.#element.showModal();
  }

  close() {
    if (this.signal.aborted) return;
    this.#lifetime.abort();
    this.#element.close();
    this.#element.remove();
    keepFocus();
  }

  /** @param {Content} title */
  setTitle(title) {
    setChildren(this.#title, title);
    this.#element.ariaLabel = this.#title.textContent;
  }

  /** Returns a button that closes the dialog. */
  backButton() {
    return h("button", { click: () => this.close() }, "Back");
  }

  /**
   * Polls `path` until the dialog closes or `signal` aborts. "Pause" does not apply, because the dialog hides that button.
   *
   * @param {string} path
   * @param {(body: any) => void} onResponse
   * @param {(error: Error) => void} onPermanentError
   */
  poll(path, onResponse, onPermanentError, signal = this.signal) {
    /** @param {unknown} body */
    function show(body) {
      onResponse(body);
      keepFocus();
    }
    /** @param {Error} error */
    function fail(error) {
      onPermanentError(error);
      keepFocus();
    }
    poll(path, show, {
      signal: AbortSignal.any([this.signal, signal]),
      intervalMs: 1000,
      isPausable: false,
      onPermanentError: fail,
    });
  }

  /**
   * Runs one action at a time. A failure is shown in this dialog, so that the user can try again. A success leads back to
   * the outermost dialog, which shows the text that the action returns.
   *
   * @param {() => Promise<string>} action
   */
  async act(action) {
    if (this.#isBusy) return;
    this.#isBusy = true;
    this.tell("Working…");
    try {
      this.#succeed(await action());
    } catch (error) {
      this.tell(/** @type {Error} */ (error).message);
    }
    this.#isBusy = false;
  }

  /**
   * Shows a text above the buttons. If the user has closed the dialog meanwhile, its parent shows the text.
   *
   * @param {string} text
   */
  tell(text) {
    if (this.signal.aborted) this.#parent?.tell(text);
    else setChildren(this.#result, text);
  }

  /** @param {string} text */
  #succeed(text) {
    if (this.#parent) {
      this.close();
      this.#parent.#succeed(text);
    } else {
      this.tell(text);
    }
  }
}

/** If the focused element is gone or hidden, moves the focus to the innermost dialog, or else to the view. */
function keepFocus() {
  const focused = document.activeElement;
  if (focused !== document.body && focused?.checkVisibility()) return;
  /** @type {HTMLElement | null} */
  const title = document.querySelector("dialog:last-of-type h2");
  (title ?? document.querySelector("main"))?.focus({ preventScroll: true });
}

/**
 * A dialog that opens or closes puts another control under the pointer, and moves the focus. The rest of a double click, or
 * of a held Enter key, must not press that control.
 */
export function ignoreRepeatedInput() {
  /** @type {Element | null} */
  let firstControl = null;
  /** @param {MouseEvent} event */
  function click(event) {
    const control = /** @type {Element} */ (event.target).closest("a, button");
    if (event.detail <= 1) firstControl = control;
    if (control === firstControl) return;
    event.preventDefault();
    event.stopPropagation();
  }
  addEventListener("click", click, { capture: true });
  addEventListener("keydown", (event) => {
    if (event.key === "Enter" && event.repeat) event.preventDefault();
  });
}
