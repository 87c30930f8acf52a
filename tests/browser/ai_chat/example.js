/** Runs examples/ai-chat, and operates its page in Chromium. */
import { RunningExample } from "../support/example.js";

export class Example extends RunningExample {
  static start(t, command) {
    return super.start(t, command, { OPENAI_MODEL: "" });
  }

  /** The process id of the worker that began the latest attempt. */
  get answeringWorker() {
    return Number([...this.output.matchAll(/worker (\d+) answers/g)].at(-1)[1]);
  }

  /** Signs in, with cookies of its own. */
  async join(name, contextOptions) {
    const page = await this.open(contextOptions);
    await page.getByLabel("Your name").fill(name);
    await page.getByRole("button", { name: "Join" }).click();
    await page.waitForSelector('[role="status"][data-status="connected"]');
    return new User(page);
  }
}

class User {
  constructor(page) {
    this.page = page;
  }

  type(text) {
    return this.page.getByLabel("Your question").fill(text);
  }

  press(name) {
    return this.page.getByRole("button", { name }).click();
  }

  async ask(text) {
    await this.type(text);
    await this.press("Send");
  }

  /** The room as shown: `["Ada", text]` for a question, and `[status, text]` for an answer. */
  messages() {
    const read = (article) => [
      article.dataset.status ?? article.querySelector("b").textContent,
      article.querySelector(".text").textContent,
    ];
    return this.#readAll("article", read);
  }

  /** The list of people as shown, such as `["Ada you", "Bob typing…"]`. */
  people() {
    return this.#readAll("aside li", (item) =>
      `${item.querySelector("b").textContent} ${item.querySelector("small").textContent}`.trim(),
    );
  }

  #readAll(selector, read) {
    return this.page.evaluate(
      `[...document.querySelectorAll("${selector}")].map(${read})`,
    );
  }
}
