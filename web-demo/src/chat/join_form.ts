/** The form that asks for a name and a room. */
import { h } from "../dom.js";
import { NAME_CHARACTERS_MAX } from "./payload.js";

const ROOMS = ["lobby", "kitchen", "workshop"];

export class JoinForm {
  readonly element: HTMLFormElement;
  readonly user = nameInput("chat-user");
  readonly room = nameInput("chat-room", "chat-rooms");

  constructor(onSubmit: () => void) {
    this.element = h(
      "form",
      // `validate` also covers values that the page has filled in.
      { class: "enter panel", novalidate: true },
      field("Your name", this.user),
      field("Room", this.room),
      h(
        "datalist",
        { id: "chat-rooms" },
        ...ROOMS.map((value) => h("option", { value })),
      ),
      h(
        "button",
        { type: "submit", class: "primary", id: "chat-enter" },
        "Enter the room",
      ),
    );
    this.element.addEventListener("submit", (event) => {
      event.preventDefault();
      onSubmit();
    });
  }

  /** Returns true if both names are usable. Otherwise, tells the user why not. */
  validate(): boolean {
    for (const input of [this.user, this.room]) {
      input.value = input.value.trim();
      input.setCustomValidity(problemOf(input.value));
    }
    return this.element.reportValidity();
  }
}

/**
 * Returns why a name is refused, or an empty string. The gateway gives no token
 * for a user id that can't be part of a URL's path or of a header, and nobody
 * could read an invisible name.
 */
function problemOf(name: string): string {
  if (/^[.\s\p{Default_Ignorable_Code_Point}]*$/u.test(name)) {
    return "A name needs more than dots and spaces.";
  }
  if (/[\p{Control}\p{Surrogate}]/u.test(name)) {
    return "A name can't contain tabs or other control characters.";
  }
  if (name.length > NAME_CHARACTERS_MAX) {
    return `A name can have at most ${NAME_CHARACTERS_MAX} characters.`;
  }
  return "";
}

function nameInput(id: string, list?: string): HTMLInputElement {
  const input = h("input", {
    id,
    required: true,
    maxlength: NAME_CHARACTERS_MAX,
    autocomplete: "off",
    list,
  });
  input.addEventListener("input", () => input.setCustomValidity(""));
  return input;
}

function field(label: string, input: HTMLInputElement): HTMLElement {
  return h(
    "p",
    { class: "field" },
    h("label", { for: input.id }, label),
    input,
  );
}
