/** The actions that replay or purge a subscription's messages. Each takes the dialog in which the user has asked for it. */
import { change } from "./api.js";
import { askToConfirm } from "./confirmation.js";
import { name, plural } from "./format.js";

/** @typedef {import("./dialog.js").Dialog} Dialog */

const PURGE = { title: "Purge messages?", answer: "Yes, drop them" };

export class MessageActions {
  #path;

  /** @param {string} path The subscription's API path. */
  constructor(path) {
    this.#path = path;
  }

  /**
   * @param {Dialog} dialog
   * @param {string} key
   */
  replayOne(dialog, key) {
    dialog.act(() => this.#replay({ keys: [key] }));
  }

  /** @param {Dialog} dialog */
  replayAll(dialog) {
    askToConfirm(dialog, {
      title: "Replay all dead letters?",
      path: this.#path,
      describe: ({ dead }) =>
        `This puts ${plural(dead, "dead letter")} at the end of the queue, with new attempts and new keys.`,
      answer: "Yes, replay them",
      action: () => this.#replay({}),
    });
  }

  /**
   * @param {Dialog} dialog
   * @param {string} key
   */
  purgeOne(dialog, key) {
    askToConfirm(dialog, {
      title: "Purge this message?",
      describe: () => "This drops 1 dead letter permanently.",
      answer: "Yes, drop it",
      action: () => this.#purge({ state: "dead" }, { keys: [key] }),
    });
  }

  /**
   * @param {Dialog} dialog
   * @param {string} state A state of messages, or `lost`.
   */
  purgeAll(dialog, state) {
    askToConfirm(dialog, {
      ...PURGE,
      path: this.#path,
      describe: (counts) =>
        `This drops all ${state} messages permanently: ${plural(counts[state], "message")} at the moment.`,
      action: () => this.#purge({ state }),
    });
  }

  /**
   * The gateway does not count the waiting messages of each group, neither before the purge nor in its response.
   *
   * @param {Dialog} dialog
   * @param {string} group
   */
  purgeGroup(dialog, group) {
    askToConfirm(dialog, {
      ...PURGE,
      path: this.#path,
      describe: ({ waiting }) => [
        "This drops all waiting messages of the group ",
        name(group),
        ` permanently: at most ${plural(waiting, "message")}, which is how many wait in all groups together.`,
      ],
      action: async () => {
        await this.#purge({ state: "waiting", group });
        return "Purged the group's waiting messages. They may be counted as waiting until the subscription reaches them.";
      },
    });
  }

  /** @param {{ keys?: string[] }} body */
  async #replay(body) {
    const { replayed } = await change("POST", `${this.#path}/:replay`, body);
    return `Replayed ${plural(replayed, "message")}.`;
  }

  /**
   * @param {Record<string, string>} query
   * @param {{ keys?: string[] }} body
   */
  async #purge(query, body = {}) {
    const path = `${this.#path}/:purge?${new URLSearchParams(query)}`;
    const { purged } = await change("POST", path, body);
    return `Purged ${plural(purged, "message")}.`;
  }
}
