/**
 * The list of a room's messages, answers and notices. It has the order of the
 * gateway's log, which is the same in every tab. This tab's messages stay at the
 * end of the list until they come back from the gateway.
 */
import { h, setText } from "../dom.js";
import type { Answer, ChatMessage, Notice } from "./room.js";

/**
 * The list follows new text only if it is scrolled to within this distance of
 * its end.
 */
const FOLLOW_PIXELS = 40;

const NOTICES: Record<Notice, { class: string; text: string }> = {
  cutOff: { class: "gap", text: "Older messages were cut off" },
  gap: { class: "gap", text: "Some messages may be missing here" },
  historyEnd: { class: "history-end", text: "You entered here" },
};

export class Transcript {
  readonly #list = h("ol");
  readonly element = h(
    "div",
    { class: "sayings", role: "log", "aria-label": "Messages", tabindex: "0" },
    this.#list,
  );
  readonly #items = new Map<ChatMessage | Answer, HTMLElement>();
  /** The items at the end of the list, whose place in the log is not known. */
  readonly #unsettled = new Set<HTMLElement>();
  #lastSettled: HTMLElement | undefined;
  #isFollowing = true;
  #isScrollDue = false;

  constructor() {
    this.element.addEventListener("scroll", () => {
      const { scrollHeight, scrollTop, clientHeight } = this.element;
      if (!this.#isScrollDue) {
        this.#isFollowing =
          scrollHeight - scrollTop - clientHeight < FOLLOW_PIXELS;
      }
    });
  }

  clear(): void {
    this.#list.replaceChildren();
    this.#items.clear();
    this.#unsettled.clear();
    this.#lastSettled = undefined;
    this.follow();
  }

  /** Makes the list follow new text again, although the user has scrolled up. */
  follow(): void {
    this.#isFollowing = true;
  }

  showMessage(message: ChatMessage): void {
    const create = () =>
      h(
        "li",
        { class: message.isMine ? "mine" : "theirs" },
        h("b", {}, message.from),
        h("span", {}, message.text),
      );
    const item = this.#item(message, create);
    if (message.isInLog) this.#settle(item);
    if (message.isMine) {
      const ticks =
        item.querySelector(".ticks") ??
        item.appendChild(h("small", { class: "ticks" }));
      const step = stepOf(message);
      (ticks as HTMLElement).dataset.step = step;
      ticks.replaceChildren(
        h("span", { "aria-hidden": "true" }, STEPS[step].sign),
        h(
          "span",
          {},
          step === "received"
            ? `received by ${message.receivedBy.join(", ")}`
            : STEPS[step].text,
        ),
      );
    }
  }

  showAnswer(answer: Answer): void {
    const item = this.#item(answer, () => {
      const heading = h(
        "b",
        {},
        answer.from,
        h("i", {}, "canned text, no language model"),
      );
      return h("li", { class: "answer" }, heading, h("span"), h("small"));
    });
    this.#settle(item);
    const { state, text, rewoundParts } = answer;
    item.dataset.state = state;
    // Screen readers then announce the answer once, and not word by word.
    item.ariaBusy = String(state === "streaming");
    setText(item.children[1] as Element, text);
    const origin =
      rewoundParts === 0
        ? ""
        : ` · ${rewoundParts} ${rewoundParts === 1 ? "part" : "parts"} from history`;
    setText(item.children[2] as Element, state + origin);
  }

  showNotice(notice: Notice): void {
    // One notice is enough for gaps that have no message between them.
    if (notice === "gap" && this.#lastSettled?.className === "gap") return;
    const { class: className, text } = NOTICES[notice];
    this.#settle(this.#append(h("li", { class: className }, text)));
    this.scroll();
  }

  /**
   * Scrolls to the end before the next repaint, so that a burst of messages
   * costs one layout.
   */
  scroll(): void {
    if (!this.#isFollowing || this.#isScrollDue) return;
    this.#isScrollDue = true;
    requestAnimationFrame(() => {
      this.#isScrollDue = false;
      this.element.scrollTop = this.element.scrollHeight;
    });
  }

  /** Returns the list item of a message or an answer. A new one is appended. */
  #item(subject: ChatMessage | Answer, create: () => HTMLElement): HTMLElement {
    const item = this.#items.get(subject) ?? this.#append(create());
    this.#items.set(subject, item);
    this.scroll();
    return item;
  }

  #append(item: HTMLElement): HTMLElement {
    this.#unsettled.add(item);
    return this.#list.appendChild(item);
  }

  /** Gives an item the next place in the log's order, unless it has a place. */
  #settle(item: HTMLElement): void {
    if (!this.#unsettled.has(item)) return;
    const [first] = this.#unsettled;
    // A screen reader would announce an item again if it were moved needlessly.
    if (first !== item) first?.before(item);
    this.#unsettled.delete(item);
    this.#lastSettled = item;
  }
}

type Step = "waiting" | "sent" | "acknowledged" | "received";

const STEPS: Record<Step, { sign: string; text: string }> = {
  waiting: { sign: "○", text: "waiting" },
  sent: { sign: "○", text: "sending" },
  acknowledged: { sign: "✓", text: "stored by the gateway" },
  received: { sign: "✓✓", text: "received" },
};

function stepOf({ isSent, isAcked, receivedBy }: ChatMessage): Step {
  if (receivedBy.length > 0) return "received";
  if (isAcked) return "acknowledged";
  return isSent ? "sent" : "waiting";
}
