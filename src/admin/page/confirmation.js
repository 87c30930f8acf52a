/** The confirmation that every destructive action needs. */
import { Dialog } from "./dialog.js";
import { button, h, setChildren } from "./dom.js";

/**
 * The buttons do nothing for this long. Not every touch screen marks the second tap of a double tap, so
 * `ignoreRepeatedInput` is not enough.
 */
const LOCK_MS = 1000;

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {string} [path] The API path of the figures that `describe` needs. Nobody can confirm before they have arrived.
 * @property {(figures: any) => import("./dom.js").Content} describe Says what the action will do.
 * @property {string} answer The label of the button that confirms.
 * @property {() => Promise<string>} action Returns the text of its result.
 */

/**
 * @param {Dialog} parent
 * @param {Question} question
 */
export function askToConfirm(parent, question) {
  const { title, path, describe, answer, action } = question;
  const dialog = new Dialog(parent);
  const text = h("p", { "aria-live": "polite" }, "Counting…");
  const cancel = button("Cancel", () => dialog.close());
  const confirm = button(answer, start, "danger solid");
  let isLocked = true;
  let hasFigures = false;

  function start() {
    // Closing the dialog can't stop the action any more.
    setChildren(cancel, "Back");
    dialog.act(action);
  }

  function updateButtons() {
    cancel.ariaDisabled = String(isLocked);
    confirm.ariaDisabled = String(isLocked || !hasFigures);
  }

  function unlock() {
    isLocked = false;
    updateButtons();
  }

  /** @param {unknown} [figures] */
  function show(figures) {
    hasFigures = true;
    setChildren(text, describe(figures));
    updateButtons();
  }

  /** @param {Error} error */
  function showGone(error) {
    hasFigures = false;
    setChildren(text, error.message);
    updateButtons();
  }

  updateButtons();
  dialog.open({ title, body: [text], actions: [cancel, confirm] });
  setTimeout(unlock, LOCK_MS);
  if (path) dialog.poll(path, show, showGone);
  else show();
}
