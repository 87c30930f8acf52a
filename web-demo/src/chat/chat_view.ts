/**
 * The chat view: the form for name and room, the members, the messages and
 * answers, and the buttons that inject faults.
 */
import { h, onClick, setText } from "../dom.js";
import { gatewayStatus, injectFault, restartGateway } from "../gateway.js";
import { AnswerBot } from "./answer_bot.js";
import { NameLock } from "./name_lock.js";
import { type Answer, type ChatMessage, Room } from "./room.js";
import { NAME_CHARACTERS_MAX, TEXT_CHARACTERS_MAX } from "./payload.js";

const USER_KEY = "oncewire/chat-user";
/** The storage key of the room that this tab is in. */
const ROOM_KEY = "oncewire/chat-room";
const TUNNEL_MS = 6_000;
/**
 * The list follows new text only if it is scrolled to within this distance of
 * its end.
 */
const FOLLOW_PIXELS = 40;
const NAMES = [
  "Ada",
  "Grace",
  "Edsger",
  "Barbara",
  "Leslie",
  "Radia",
  "Ken",
  "Lynn",
];

export class ChatView {
  readonly title = "Chat";
  readonly element: HTMLElement;
  readonly #user = h("input", {
    id: "chat-user",
    required: true,
    maxlength: NAME_CHARACTERS_MAX,
    autocomplete: "off",
  });
  readonly #room = h("input", {
    id: "chat-room",
    required: true,
    maxlength: NAME_CHARACTERS_MAX,
    autocomplete: "off",
    list: "chat-rooms",
  });
  readonly #list = h("ol");
  readonly #log = h(
    "div",
    { class: "sayings", role: "log", "aria-label": "Messages", tabindex: "0" },
    this.#list,
  );
  readonly #text = h("input", {
    id: "chat-text",
    maxlength: TEXT_CHARACTERS_MAX,
    autocomplete: "off",
    placeholder: "Write a message",
  });
  readonly #send = h(
    "button",
    { type: "submit", class: "primary", disabled: true },
    "Send",
  );
  readonly #state = h("p", { class: "room-state", role: "status" });
  readonly #tunnel = h(
    "button",
    { type: "button", id: "chat-tunnel" },
    "Enter a tunnel",
  );
  readonly #cut = h(
    "button",
    { type: "button", id: "chat-cut" },
    "Cut the socket",
  );
  readonly #kill = h(
    "button",
    { type: "button", id: "chat-kill", hidden: true },
    "Kill the gateway",
  );
  readonly #ask = h(
    "button",
    { type: "button", id: "chat-ask" },
    "Stream an answer",
  );
  readonly #members = h("ul", {
    class: "members",
    "aria-label": "In the room",
  });
  readonly #bot = new AnswerBot(() => this.#enableButtons());
  readonly #joinForm: HTMLElement;
  readonly #roomPanel: HTMLElement;
  readonly #items = new Map<ChatMessage | Answer, HTMLElement>();
  readonly #nameLock = new NameLock();
  #isNameEdited = false;
  #currentRoom: Room | undefined;
  #isFollowing = true;
  #isScrollDue = false;

  constructor() {
    const stored = {
      user: sessionStorage.getItem(USER_KEY),
      room: sessionStorage.getItem(ROOM_KEY),
    };
    const names = shuffled(NAMES);
    this.#user.value = stored.user ?? names[0] ?? "";
    this.#room.value = stored.room ?? "lobby";
    this.#joinForm = this.#buildJoinForm();
    this.#roomPanel = this.#buildRoomPanel();
    addEventListener("pagehide", () => this.#currentRoom?.leave());
    // The browser's back button can bring this page back without loading it
    // again.
    addEventListener(
      "pageshow",
      ({ persisted }) => persisted && this.#currentRoom && void this.#enter(),
    );
    const lead = h(
      "h1",
      {},
      "A chat that ",
      h("em", {}, "misses nothing"),
      ", even in a tunnel.",
    );
    this.element = h(
      "div",
      { class: "chat" },
      lead,
      this.#joinForm,
      this.#roomPanel,
    );
    this.#user.addEventListener("input", () => {
      this.#isNameEdited = true;
    });
    void this.#restore(stored.user, names, stored.room !== null);
  }

  show(): void {
    this.#scroll();
  }

  #buildJoinForm(): HTMLElement {
    const rooms = h(
      "datalist",
      { id: "chat-rooms" },
      ...["lobby", "kitchen", "workshop"].map((value) =>
        h("option", { value }),
      ),
    );
    const form = h(
      "form",
      { class: "enter panel" },
      field("chat-user", "Your name", this.#user),
      field("chat-room", "Room", this.#room),
      rooms,
      h(
        "button",
        { type: "submit", class: "primary", id: "chat-enter" },
        "Enter the room",
      ),
    );
    form.addEventListener("submit", (event) => {
      event.preventDefault();
      void this.#enter();
    });
    return form;
  }

  #buildMessageForm(): HTMLElement {
    const say = h(
      "form",
      { class: "say" },
      h("label", { class: "visually-hidden", for: "chat-text" }, "Message"),
      this.#text,
      this.#send,
    );
    say.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#sendMessage();
    });
    return say;
  }

  #buildRoomPanel(): HTMLElement {
    const invite = h(
      "button",
      { type: "button", id: "chat-invite" },
      "Open a second tab",
    );
    const leave = h(
      "button",
      { type: "button", id: "chat-leave", class: "quiet" },
      "Leave",
    );
    const reload = h(
      "button",
      { type: "button", id: "chat-reload" },
      "Reload the page",
    );
    // The new tab gets a copy of this tab's storage, so it enters the same
    // room.
    onClick(invite, () => window.open(location.href));
    onClick(leave, () => this.#leave());
    onClick(this.#tunnel, () => void this.#goThroughTunnel());
    onClick(this.#ask, () => this.#streamAnswer());
    onClick(this.#cut, () => this.#cutSockets());
    onClick(reload, () => location.reload());
    // This fails if the gateway is already down, which `onSocket` reports.
    onClick(
      this.#kill,
      () =>
        void restartGateway(this.#currentRoom?.connectionId).catch(() => {}),
    );
    this.#log.addEventListener("scroll", () => {
      const { scrollHeight, scrollTop, clientHeight } = this.#log;
      if (!this.#isScrollDue) {
        this.#isFollowing =
          scrollHeight - scrollTop - clientHeight < FOLLOW_PIXELS;
      }
    });
    return h(
      "section",
      { class: "panel talk", "aria-label": "Room", hidden: true },
      h("div", { class: "panel-head" }, this.#state, leave),
      this.#members,
      this.#log,
      this.#buildMessageForm(),
      h("div", { class: "tries" }, this.#ask, invite),
      h(
        "div",
        { class: "tries", role: "group", "aria-label": "Faults" },
        this.#tunnel,
        this.#cut,
        reload,
        this.#kill,
      ),
    );
  }

  /**
   * Picks a name that no other tab uses, not even a duplicate of this one, and
   * rejoins the room after a reload.
   */
  async #restore(
    storedName: string | null,
    names: string[],
    wasInRoom: boolean,
  ): Promise<void> {
    const [navigation] = performance.getEntriesByType(
      "navigation",
    ) as PerformanceNavigationTiming[];
    // After a reload the name is this tab's own, although the previous page may
    // still hold its lock.
    if (storedName !== null && navigation?.type === "reload") {
      this.#nameLock.keep(storedName);
    } else {
      const name = await this.#nameLock.takeFree(
        storedName === null ? names : [storedName, ...names],
      );
      if (!this.#isNameEdited && this.#currentRoom === undefined) {
        this.#user.value = name;
      }
    }
    if (wasInRoom && this.#currentRoom === undefined) await this.#enter();
  }

  async #enter(): Promise<void> {
    const user = this.#user.value.trim();
    const name = this.#room.value.trim();
    if (user === "" || name === "") return;
    sessionStorage.setItem(USER_KEY, user);
    sessionStorage.setItem(ROOM_KEY, name);
    // Claim a typed name too, so that a second tab doesn't pick it.
    this.#nameLock.keep(user);
    this.#joinForm.hidden = true;
    this.#roomPanel.hidden = false;
    this.#currentRoom?.leave();
    this.#items.clear();
    this.#list.replaceChildren();
    this.#members.replaceChildren();
    this.#isFollowing = true;
    this.#send.disabled = true;
    this.#showState(`Entering ${name} …`);
    const room = new Room(name, user, {
      onChange: (message) => this.#currentRoom === room && this.#show(message),
      onAnswer: (answer) =>
        this.#currentRoom === room && this.#showAnswer(answer),
      onHistoryEnd: () => this.#currentRoom === room && this.#showHistoryEnd(),
      onGap: () => this.#currentRoom === room && this.#showGap(),
      onMembers: (names) =>
        this.#currentRoom === room &&
        this.#members.replaceChildren(
          ...names.map((name) => h("li", {}, name)),
        ),
      onSocket: (isOpen) => {
        if (this.#currentRoom !== room || this.#send.disabled) return;
        this.#showState(
          isOpen
            ? `You are ${user} in ${name}.`
            : "You are offline. Your messages will wait.",
          isOpen,
        );
      },
    });
    this.#currentRoom = room;
    const hasEntered = await room.enter().then(
      () => true,
      () => false,
    );
    if (this.#currentRoom !== room) return;
    if (!hasEntered) {
      return this.#showState(
        "The gateway is not responding. Start it, and reload this page.",
      );
    }
    this.#send.disabled = false;
    this.#showState(`You are ${user} in ${name}.`, true);
    this.#text.focus();
    // If the gateway is down again, the button stays hidden until the room is
    // next entered.
    gatewayStatus([]).then(
      ({ canRestart }) => {
        this.#kill.hidden = !canRestart;
      },
      () => {},
    );
  }

  #leave(): void {
    this.#currentRoom?.leave();
    this.#currentRoom = undefined;
    sessionStorage.removeItem(ROOM_KEY);
    this.#joinForm.hidden = false;
    this.#roomPanel.hidden = true;
    this.#user.focus();
  }

  async #goThroughTunnel(): Promise<void> {
    const room = this.#currentRoom;
    if (room === undefined) return;
    const notice = `No signal for ${TUNNEL_MS / 1000} s. Keep writing.`;
    this.#text.focus();
    this.#showState(notice);
    // This fails if the connection has dropped, which `onSocket` reports.
    await room.freeze(TUNNEL_MS).catch(() => {});
    if (this.#currentRoom === room && this.#state.textContent === notice) {
      this.#showState(`You are ${room.user} in ${room.name}.`, true);
    }
  }

  /**
   * Cuts the reader's socket, and the bot's too if this tab is publishing an
   * answer.
   */
  #cutSockets(): void {
    for (const id of [
      this.#currentRoom?.connectionId,
      this.#bot.connectionId,
    ]) {
      // This fails if the socket is already gone.
      if (id !== undefined) injectFault("cut", id).catch(() => {});
    }
  }

  #streamAnswer(): void {
    this.#isFollowing = true;
    if (this.#currentRoom !== undefined) {
      this.#bot.answer(this.#currentRoom.group);
    }
  }

  #sendMessage(): void {
    const text = this.#text.value.trim();
    if (text === "" || this.#send.disabled) return;
    this.#text.value = "";
    this.#isFollowing = true;
    this.#currentRoom?.send(text);
  }

  #show(message: ChatMessage): void {
    const create = () =>
      h(
        "li",
        { class: message.isMine ? "mine" : "theirs" },
        h("b", {}, message.from),
        h("span", {}, message.text),
      );
    const item = this.#item(message, create);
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

  #showAnswer(answer: Answer): void {
    const item = this.#item(answer, () => {
      const heading = h(
        "b",
        {},
        answer.from,
        h("i", {}, "canned text, no language model"),
      );
      return h("li", { class: "answer" }, heading, h("span"), h("small"));
    });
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

  #showHistoryEnd(): void {
    this.#list.append(h("li", { class: "history-end" }, "You entered here"));
    this.#scroll();
  }

  #showGap(): void {
    // One notice is enough for gaps that have no message between them.
    if (this.#list.lastElementChild?.className === "gap") return;
    const notice = "Some messages may be missing here";
    this.#list.append(h("li", { class: "gap" }, notice));
    this.#scroll();
  }

  /** Returns the list item of a message or an answer. A new one is appended. */
  #item(subject: ChatMessage | Answer, create: () => HTMLElement): HTMLElement {
    const item = this.#items.get(subject) ?? this.#list.appendChild(create());
    this.#items.set(subject, item);
    this.#scroll();
    return item;
  }

  /**
   * Scrolls to the end before the next repaint, so that a burst of messages
   * costs one layout.
   */
  #scroll(): void {
    if (!this.#isFollowing || this.#isScrollDue) return;
    this.#isScrollDue = true;
    requestAnimationFrame(() => {
      this.#isScrollDue = false;
      this.#log.scrollTop = this.#log.scrollHeight;
    });
  }

  #showState(text: string, isOpen = false): void {
    setText(this.#state, text);
    this.#state.dataset.open = String(isOpen);
    this.#enableButtons();
  }

  #enableButtons(): void {
    const isOpen = this.#state.dataset.open === "true";
    for (const button of [this.#tunnel, this.#cut, this.#kill]) {
      button.disabled = !isOpen;
    }
    this.#ask.disabled = !isOpen || this.#bot.isBusy;
  }
}

function shuffled(names: readonly string[]): string[] {
  return names
    .map((name) => ({ name, at: Math.random() }))
    .sort((a, b) => a.at - b.at)
    .map(({ name }) => name);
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

function field(
  id: string,
  label: string,
  input: HTMLInputElement,
): HTMLElement {
  return h("p", { class: "field" }, h("label", { for: id }, label), input);
}
