/** What to try after the tour: the chat, and a client of one's own. */
import { h, onClick } from "../dom.js";

// A test checks that the guide for Azure has the same sample and commands.
const SAMPLE = `import { WebPubSubClient } from "@azure/web-pubsub-client";

const client = new WebPubSubClient(process.argv[2]);
client.on("group-message", ({ message }) => console.log(message.data));
await client.start();
await client.joinGroup("lobby");
await client.sendToGroup("lobby", "hello from JavaScript", "text");
process.exit();`;

const COMMANDS =
  "npm init -y && npm install @azure/web-pubsub-client && node hello.mjs '<client URL>'";

/**
 * The sample is a separate element, so that it does not push the timeline off
 * the screen while that shows the last fault.
 */
export class NextSteps {
  readonly choices: HTMLElement;
  readonly sample = h(
    "section",
    {
      class: "panel own-client",
      "aria-labelledby": "own-client-title",
      tabindex: -1,
      hidden: true,
    },
    h("h2", { id: "own-client-title" }, "Connect your own client"),
    h("p", {}, "In an empty folder, save this as hello.mjs:"),
    h("pre", {}, SAMPLE),
    h("p", {}, "Run it with the client URL that “oncewire dev” printed:"),
    h("pre", {}, COMMANDS),
    h(
      "p",
      {},
      "With --tls, Node.js must trust the gateway’s certificate. Put the setting ",
      h("code", {}, "NODE_EXTRA_CA_CERTS=…"),
      " that “oncewire dev” printed in front of ",
      h("code", {}, "node"),
      ".",
    ),
  );

  constructor() {
    const connect = h("button", { type: "button" }, "Connect your own client");
    onClick(connect, () => {
      this.sample.scrollIntoView();
      this.sample.focus({ preventScroll: true });
    });
    this.choices = h(
      "section",
      { class: "next-steps", "aria-label": "Next steps", hidden: true },
      h("b", {}, "Next, reload a chat in the middle of a streamed answer."),
      h("a", { href: "#chat" }, "Open Chat"),
      connect,
    );
  }

  show(): void {
    this.choices.hidden = false;
    this.sample.hidden = false;
  }
}
