/**
 * The lab's controls: the publish rate, the fault buttons and the choice of
 * their target.
 */
import { h, onClick, setEnabled, setText } from "../dom.js";
import { FLOOD_MESSAGES, type Lab, STALL_MS } from "./lab.js";

const RATES = [0, 2, 5, 20, 100];

interface Fault {
  button: HTMLButtonElement;
  /**
   * Shows the fault's description, or the reason why the button is disabled.
   */
  hint: HTMLElement;
  description: string | (() => string);
  /**
   * Returns the reason why the fault can't be injected now, if there is one.
   */
  disabledReason: () => string | undefined;
}

export class Controls {
  readonly element: HTMLElement;
  readonly #lab: Lab;
  readonly #faults: Fault[] = [];
  #target = 2;

  constructor(lab: Lab) {
    this.#lab = lab;
    const injectFault = (fault: "cut" | "stall" | "lose-next-ack") => () => {
      const target = lab.participants[this.#target];
      if (target !== undefined) void lab.injectFault(fault, target);
    };
    const cut = this.#button(
      "cut",
      "Cut it off",
      "in the middle of a burst",
      injectFault("cut"),
    );
    const stall = this.#button(
      "stall",
      "Freeze it",
      `no signal for ${STALL_MS / 1000} s`,
      injectFault("stall"),
    );
    const isPublisher = () =>
      lab.participants[this.#target]?.role === "publisher";
    const loseAck = this.#button(
      "lose-ack",
      "Lose an ack",
      "it has to send again",
      injectFault("lose-next-ack"),
      () => (isPublisher() ? undefined : "choose a publisher"),
    );
    const kill = this.#killButton();
    const flood = this.#button(
      "flood",
      "Flood",
      `${FLOOD_MESSAGES.toLocaleString("en")} messages at once`,
      () => void lab.flood(),
    );
    const reload = this.#button(
      "reload",
      "Reload the page",
      "in the middle of a burst",
      () => lab.reloadPage(),
    );
    const everywhere = h("div", { class: "buttons" }, kill, flood, reload);
    this.element = h(
      "section",
      { class: "panel controls", "aria-labelledby": "controls-title" },
      h("h2", { id: "controls-title" }, "More ways to break it"),
      this.#targets(),
      h("div", { class: "buttons" }, cut, stall, loseAck),
      this.#rate(),
      everywhere,
    );
  }

  refresh(): void {
    for (const { button, hint, description, disabledReason } of this.#faults) {
      const reason =
        disabledReason() ??
        (this.#lab.isReady ? undefined : "the clients are still connecting");
      setEnabled(button, reason === undefined);
      setText(
        hint,
        reason ??
          (typeof description === "string" ? description : description()),
      );
    }
  }

  #killButton(): HTMLButtonElement {
    const lab = this.#lab;
    const target = () => lab.participants[this.#target] ?? lab.subscribers[0];
    const description = () =>
      lab.isCluster
        ? `${target().node}, which serves ${target().name}`
        : "it restarts by itself";
    const kill = () => void lab.kill(target());
    return this.#button("kill", "Kill the gateway", description, kill, () => {
      if (lab.status?.canRestart === false) {
        return lab.isCluster
          ? "start the gateways with --demo-kill"
          : "this needs oncewire dev";
      }
      return lab.knowsGateways ? undefined : "looking for the gateway";
    });
  }

  #button(
    id: string,
    title: string,
    description: Fault["description"],
    action: () => void,
    disabledReason: Fault["disabledReason"] = () => undefined,
  ): HTMLButtonElement {
    const hint = h("small");
    const button = h(
      "button",
      { type: "button", id: `fault-${id}` },
      h("b", {}, title),
      hint,
    );
    setEnabled(button, false);
    onClick(button, action);
    this.#faults.push({ button, hint, description, disabledReason });
    return button;
  }

  #targets(): HTMLElement {
    const choices = this.#lab.participants.map(({ label, name }, index) => {
      const radio = h("input", {
        type: "radio",
        name: "target",
        value: label,
        checked: index === this.#target,
      });
      radio.addEventListener("change", () => {
        this.#target = index;
        this.refresh();
      });
      return h(
        "label",
        { class: `choice ${label.toLowerCase()}` },
        radio,
        h("span", {}, name),
      );
    });
    return h(
      "fieldset",
      { class: "targets" },
      h("legend", { class: "visually-hidden" }, "Choose a client"),
      h("div", { class: "choices" }, ...choices),
    );
  }

  #rate(): HTMLElement {
    const select = h("select", { id: "rate" });
    for (const rate of RATES) {
      const text = rate === 0 ? "none" : `${rate} a second`;
      select.append(
        h("option", { value: rate, selected: rate === this.#lab.rate }, text),
      );
    }
    select.addEventListener("change", () => {
      this.#lab.rate = Number(select.value);
    });
    return h(
      "p",
      { class: "rate" },
      h("label", { for: "rate" }, "Each publisher sends "),
      select,
    );
  }
}
