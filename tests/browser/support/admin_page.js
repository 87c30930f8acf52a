/** Opens and operates the admin page, and fills a job queue for it to show. */
import assert from "node:assert/strict";

import { ADMIN_KEY } from "../../operations/support/admin.js";
import { Worker } from "../../operations/support/subscriptions.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { Browser } from "./browser.js";

export async function signIn(page, key) {
  await page.waitForSelector("#key:focus");
  await page.keyboard.insertText(key);
  await page.keyboard.press("Enter");
}

/** Signs in at a route such as `connections?search=ada`. `options` are those of `Browser.launch`. */
export async function openAdmin(gateway, route, options = {}) {
  const refusals = [401, ...(options.refusals ?? [])];
  const browser = await Browser.launch(gateway, { ...options, refusals });
  const page = await browser.page();
  await page.goto(`${gateway.admin}/admin/#/${route}`);
  await signIn(page, ADMIN_KEY);
  return page;
}

export function button(page, name) {
  return page.getByRole("button", { name, exact: true });
}

export async function click(page, ...names) {
  for (const name of names) await button(page, name).click();
}

export function follow(page, name) {
  return page.getByRole("link", { name, exact: true }).click();
}

/** Waits for this many dialogs. A poll can show an action's effect before the action's response has closed its dialog. */
export function expectDialogs(page, count) {
  return until(
    `${count} dialogs`,
    async () => (await page.locator("dialog").count()) === count,
  );
}

/** Waits until the table's rows match these patterns, in which `|` separates the cells. */
export async function expectRows(page, table, expected) {
  const cellTexts = (rows) =>
    rows.map((row) => [...row.cells].map((cell) => cell.textContent).join("|"));
  const rows = () =>
    page
      .getByRole("table", { name: table, exact: true })
      .locator("tbody tr")
      .evaluateAll(cellTexts);
  const pattern = new RegExp(`^${expected.join("\n").replaceAll("|", "\\|")}$`);
  await until(table, async () => pattern.test((await rows()).join("\n"))).catch(
    async () => assert.deepEqual(await rows(), expected),
  );
}

/** The subscription `mailer`, of the group `mail` in the hub `chat`. */
export class Mailer {
  /** Creates it with the jobs `job 1` and so on, of which the first `dead` are dead letters. */
  static async create(gateway, { jobs, dead = 0, ...settings }) {
    const mailer = Object.assign(new Mailer(), { gateway });
    await mailer.#rest("PUT", "subscriptions/mailer", {
      groups: ["mail"],
      ackWaitSeconds: 600,
      ...settings,
    });
    if (jobs > 0) await mailer.publish(jobs);
    if (dead > 0) await mailer.kill(dead);
    return mailer;
  }

  publish(count) {
    return this.publishTexts(
      Array.from({ length: count }, (_, index) => `job ${index + 1}`),
    );
  }

  async publishTexts(texts) {
    const messages = texts.map((data) => ({
      group: "mail",
      dataType: "text",
      data,
    }));
    await this.#rest("POST", ":transaction", { messages });
  }

  /** Turns jobs into dead letters. If a further job waits, the worker keeps its lease. */
  async kill(count) {
    const worker = await Worker.connect(this.gateway.t, this.gateway, "mailer");
    for (let settled = 0; settled < count; settled++)
      await worker.settleNext("deadLetter", { reason: "no such address" });
  }

  show() {
    return this.#rest("GET", "subscriptions/mailer");
  }

  async #rest(method, path, json) {
    const response = await fetchRest(this.gateway, method, `chat/${path}`, {
      json,
    });
    assert.ok(response.status < 300, JSON.stringify(response.body));
    return response.body;
  }
}
