/**
 * The chat view: the form for name and room, the message list, and each message's delivery status.
 */
import { h, onClick, setText } from "../dom.js";
import { TabOwnership } from "../protobuf-client/tab_ownership.js";
import { type ChatMessage, Room } from "./room.js";
import { NAME_CHARACTERS_MAX, TEXT_CHARACTERS_MAX } from "./payload.js";

const USER_KEY = "oncewire/chat-user";
/** The storage key of the room that this tab is in. */
const ROOM_KEY = "oncewire/chat-room";
const TUNNEL_MS = 6_000;
const NAMES = ["Ada", "Grace", "Edsger", "Barbara", "Leslie", "Radia", "Ken", "Lynn"];

export class ChatView {
  readonly title = "Chat";
  readonly element: HTMLElement;
  readonly #user = h("input", { id: "chat-user", required: true, maxlength: NAME_CHARACTERS_MAX, autocomplete: "off" });
  readonly #room = h("input", { id: "chat-room", required: true, maxlength: NAME_CHARACTERS_MAX, autocomplete: "off", list: "chat-rooms" });
  readonly #list = h("ol");
  readonly #log = h("div", { class: "sayings", role: "log", "aria-label": "Messages", tabindex: "0" }, this.#list);
  readonly #text = h("input", { id: "chat-text", maxlength: TEXT_CHARACTERS_MAX, autocomplete: "off", placeholder: "Write a message" });
  readonly #send = h("button", { type: "submit", class: "primary", disabled: true }, "Send");
  readonly #state = h("p", { class: "room-state", role: "status" });
  readonly #tunnel = h("button", { type: "button", id: "chat-tunnel" }, "Enter a tunnel");
  readonly #joinForm: HTMLElement;
  readonly #roomPanel: HTMLElement;
  readonly #items = new Map<string, HTMLElement>();
  /** The lock on this tab's user name. */
  readonly #ownership = new TabOwnership(navigator.locks);
  #currentRoom: Room | undefined;

  constructor() {
    const stored = { user: sessionStorage.getItem(USER_KEY), room: sessionStorage.getItem(ROOM_KEY) };
    const names = shuffled(NAMES);
    this.#user.value = stored.user ?? names[0] ?? "";
    this.#room.value = stored.room ?? "lobby";
    const rooms = h("datalist", { id: "chat-rooms" }, ...["lobby", "kitchen", "workshop"].map((value) => h("option", { value })));
    this.#joinForm = h(
      "form",
      { class: "enter panel" },
      field("chat-user", "Your name", this.#user),
      field("chat-room", "Room", this.#room),
      rooms,
      h("button", { type: "submit", class: "primary", id: "chat-enter" }, "Enter the room"),
    );
    const say = h(
      "form",
      { class: "say" },
      h("label", { class: "visually-hidden", for: "chat-text" }, "Message"),
      this.#text,
      this.#send,
    );
    this.#joinForm.addEventListener("submit", (event) => {
      event.preventDefault();
      void this.#enter();
    });
    say.addEventListener("submit", (event) => {
      event.preventDefault();
      this.#sendMessage();
    });
    const invite = h("button", { type: "button", id: "chat-invite" }, "Open a second tab");
    const leave = h("button", { type: "button", id: "chat-leave", class: "quiet" }, "Leave");
    // The new tab gets a copy of this tab's storage, so it enters the same room.
    onClick(invite, () => window.open(location.href));
    onClick(leave, () => this.#leave());
    onClick(this.#tunnel, () => void this.#goThroughTunnel());
    this.#roomPanel = h(
      "section",
      { class: "panel talk", "aria-label": "Room", hidden: true },
      h("div", { class: "panel-head" }, this.#state, leave),
      this.#log,
      say,
      h("div", { class: "tries" }, invite, this.#tunnel),
    );
    const lead = h("h1", {}, "A chat that ", h("em", {}, "misses nothing"), ", even in a tunnel.");
    this.element = h("div", { class: "chat" }, lead, this.#joinForm, this.#roomPanel);
    void this.#restore(stored.user === null ? names : [stored.user, ...names], stored.room !== null);
  }

  show(): void {
    this.#scroll();
  }

  /** Picks a name that no other tab uses, not even a duplicate of this one, and rejoins the room after a reload. */
  async #restore(names: string[], wasInRoom: boolean): Promise<void> {
    const proposed = this.#user.value;
    const name = await this.#claimName(names);
    // Don't overwrite a name that the user has typed in the meantime.
    if (this.#user.value === proposed) this.#user.value = name;
    if (wasInRoom && this.#currentRoom === undefined) await this.#enter();
  }

  /** Claims and returns the first name that no other tab uses. The claim lasts until the page is unloaded. */
  async #claimName(names: string[]): Promise<string> {
    const [first] = names;
    if (!("locks" in navigator)) return first ?? "";
    for (const name of names) {
      if (await this.#ownership.claim(`of the chat, as ${name}`)) return name;
    }
    return `${first} ${Math.ceil(Math.random() * 1_000)}`;
  }

  async #enter(): Promise<void> {
    const [user, name] = [this.#user.value.trim(), this.#room.value.trim()];
    if (user === "" || name === "") return;
    sessionStorage.setItem(USER_KEY, user);
    sessionStorage.setItem(ROOM_KEY, name);
    // Claim a typed name too, so that a second tab doesn't pick it.
    void this.#claimName([user]);
    [this.#joinForm.hidden, this.#roomPanel.hidden] = [true, false];
    this.#currentRoom?.leave();
    this.#items.clear();
    this.#list.replaceChildren();
    this.#send.disabled = true;
    this.#showState(`Entering ${name} …`);
    const room = new Room(name, user, {
      onChange: (message) => this.#currentRoom === room && this.#show(message),
      onSocket: (isOpen) => {
        if (this.#currentRoom !== room || this.#send.disabled) return;
        this.#showState(isOpen ? `You are ${user} in ${name}.` : "You are offline. Your messages will wait.", isOpen);
      },
    });
    this.#currentRoom = room;
    const hasEntered = await room.enter().then(() => true, () => false);
    if (this.#currentRoom !== room) return;
    if (!hasEntered) return this.#showState("The gateway is not responding. Start it, and reload this page.");
    this.#send.disabled = false;
    this.#showState(`You are ${user} in ${name}.`, true);
    this.#text.focus();
  }

  #leave(): void {
    this.#currentRoom?.leave();
    this.#currentRoom = undefined;
    sessionStorage.removeItem(ROOM_KEY);
    [this.#joinForm.hidden, this.#roomPanel.hidden] = [false, true];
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
    if (this.#currentRoom === room && this.#state.textContent === notice) this.#showState(`You are ${room.user} in ${room.name}.`, true);
  }

  #sendMessage(): void {
    const text = this.#text.value.trim();
    if (text === "" || this.#send.disabled) return;
    this.#text.value = "";
    this.#currentRoom?.send(text);
  }

  #show(message: ChatMessage): void {
    const existing = this.#items.get(message.id);
    const item = existing ?? h("li", { class: message.isMine ? "mine" : "theirs" }, h("b", {}, message.from), h("span", {}, message.text));
    if (message.isMine) {
      const ticks = item.querySelector(".ticks") ?? item.appendChild(h("small", { class: "ticks" }));
      const step = stepOf(message);
      (ticks as HTMLElement).dataset.step = step;
      ticks.replaceChildren(
        h("span", { "aria-hidden": "true" }, STEPS[step].sign),
        h("span", {}, step === "received" ? `received by ${message.receivedBy.join(", ")}` : STEPS[step].text),
      );
    }
    if (existing !== undefined) return;
    this.#items.set(message.id, item);
    this.#list.append(item);
    this.#scroll();
  }

  #scroll(): void {
    this.#log.scrollTop = this.#log.scrollHeight;
  }

  #showState(text: string, isOpen = false): void {
    setText(this.#state, text);
    this.#state.dataset.open = String(isOpen);
    this.#tunnel.disabled = !isOpen;
  }
}

function shuffled(names: readonly string[]): string[] {
  return names.map((name) => ({ name, at: Math.random() })).sort((a, b) => a.at - b.at).map(({ name }) => name);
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

function field(id: string, label: string, input: HTMLInputElement): HTMLElement {
  return h("p", { class: "field" }, h("label", { for: id }, label), input);
}
