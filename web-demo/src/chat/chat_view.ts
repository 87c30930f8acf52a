/**
 * The chat view: the form for name and room, the members, the messages and
 * answers, and the buttons that inject faults.
 */
import { h, onClick, setEnabled, setText } from "../dom.js";
import { gatewayStatus, injectFault, restartGateway } from "../gateway.js";
import { randomId } from "../random.js";
import { AnswerBot } from "./answer_bot.js";
import { JoinForm } from "./join_form.js";
import { NameLock } from "./name_lock.js";
import { TEXT_CHARACTERS_MAX } from "./payload.js";
import { Room } from "./room.js";
import { Transcript } from "./transcript.js";

const USER_KEY = "oncewire/chat-user";
/** The storage key of the room that this tab is in. */
const ROOM_KEY = "oncewire/chat-room";
/** The storage key of the id that tells this tab's messages from others. */
const TAB_KEY = "oncewire/chat-tab";
const TUNNEL_MS = 6_000;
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
  readonly #form = new JoinForm(() => void this.#enter());
  readonly #transcript = new Transcript();
  readonly #text = h("input", {
    id: "chat-text",
    maxlength: TEXT_CHARACTERS_MAX,
    autocomplete: "off",
    placeholder: "Write a message",
  });
  readonly #send = h("button", { type: "submit", class: "primary" }, "Send");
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
  readonly #roomPanel: HTMLElement;
  readonly #nameLock = new NameLock();
  #isNameEdited = false;
  #currentRoom: Room | undefined;
  #hasEntered = false;

  constructor() {
    const stored = {
      user: sessionStorage.getItem(USER_KEY),
      room: takeInvitation() ?? sessionStorage.getItem(ROOM_KEY),
    };
    const names = shuffled(NAMES);
    this.#form.user.value = stored.user ?? names[0] ?? "";
    this.#form.room.value = stored.room ?? "lobby";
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
      this.#form.element,
      this.#roomPanel,
    );
    this.#form.user.addEventListener("input", () => {
      this.#isNameEdited = true;
    });
    void this.#restore(stored.user, names, stored.room !== null);
  }

  show(): void {
    this.#transcript.scroll();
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
    onClick(invite, () => openSecondTab(this.#form.room.value));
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
    return h(
      "section",
      { class: "panel talk", "aria-label": "Room", hidden: true },
      h("div", { class: "panel-head" }, this.#state, leave),
      this.#members,
      this.#transcript.element,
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
        this.#form.user.value = name;
        // A duplicate of a tab must not take that tab's messages for its own.
        if (name !== storedName) sessionStorage.removeItem(TAB_KEY);
      }
    }
    if (wasInRoom && this.#currentRoom === undefined) await this.#enter();
  }

  async #enter(): Promise<void> {
    if (!this.#form.validate()) return;
    const user = this.#form.user.value;
    const name = this.#form.room.value;
    const tabId = sessionStorage.getItem(TAB_KEY) ?? randomId(8);
    sessionStorage.setItem(TAB_KEY, tabId);
    sessionStorage.setItem(USER_KEY, user);
    sessionStorage.setItem(ROOM_KEY, name);
    // Claim a typed name too, so that a second tab doesn't pick it.
    this.#nameLock.keep(user);
    this.#form.element.hidden = true;
    this.#roomPanel.hidden = false;
    // The form had the focus, and is hidden now.
    this.#transcript.element.focus();
    this.#currentRoom?.leave();
    this.#transcript.clear();
    this.#members.replaceChildren();
    this.#hasEntered = false;
    this.#showState(`Entering ${name} …`);
    const transcript = this.#transcript;
    const room = new Room(name, user, tabId, {
      onChange: (message) =>
        this.#currentRoom === room && transcript.showMessage(message),
      onAnswer: (answer) =>
        this.#currentRoom === room && transcript.showAnswer(answer),
      onNotice: (notice) =>
        this.#currentRoom === room && transcript.showNotice(notice),
      onMembers: (names) =>
        this.#currentRoom === room &&
        this.#members.replaceChildren(
          ...names.map((name) => h("li", {}, name)),
        ),
      onSocket: (isOpen) => {
        if (this.#currentRoom !== room || !this.#hasEntered) return;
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
    this.#hasEntered = true;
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
    this.#form.element.hidden = false;
    this.#roomPanel.hidden = true;
    this.#form.user.focus();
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
    this.#transcript.follow();
    if (this.#currentRoom !== undefined) {
      this.#bot.answer(this.#currentRoom.group);
    }
  }

  #sendMessage(): void {
    const text = this.#text.value.trim();
    if (text === "" || !this.#hasEntered) return;
    this.#text.value = "";
    this.#transcript.follow();
    this.#currentRoom?.send(text);
  }

  #showState(text: string, isOpen = false): void {
    setText(this.#state, text);
    this.#state.dataset.open = String(isOpen);
    this.#enableButtons();
  }

  #enableButtons(): void {
    const isOpen = this.#state.dataset.open === "true";
    for (const button of [this.#tunnel, this.#cut, this.#kill]) {
      setEnabled(button, isOpen);
    }
    setEnabled(this.#ask, isOpen && !this.#bot.isBusy);
    setEnabled(this.#send, this.#hasEntered);
  }
}

/**
 * Opens a tab that enters `room`. Without `noopener`, it would get a copy of
 * this tab's storage, with the sessions and the lab's group.
 */
function openSecondTab(room: string): void {
  window.open(`?${new URLSearchParams({ room })}#chat`, "_blank", "noopener");
}

/**
 * Returns the room that `openSecondTab` has put into the address. Removes it
 * there, so that a reload doesn't lead back to a room that the user has left.
 */
function takeInvitation(): string | null {
  const url = new URL(location.href);
  const room = url.searchParams.get("room");
  url.searchParams.delete("room");
  history.replaceState(null, "", url);
  return room;
}

function shuffled(names: readonly string[]): string[] {
  return names
    .map((name) => ({ name, at: Math.random() }))
    .sort((a, b) => a.at - b.at)
    .map(({ name }) => name);
}
