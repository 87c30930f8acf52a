/**
 * The reliability lab in a browser's page: reads its counters, presses its buttons.
 */
import assert from "node:assert/strict";

import { until } from "../../tools/js/waiting.js";

export const PUBLISHERS = ["P1", "P2"];
export const SUBSCRIBERS = ["S1", "S2"];

export class LabPage {
  /** Opens the lab at `origin`, in a group of the test's choice. */
  static async open(browser, origin, group) {
    const page = await browser.page();
    await page.addInitScript(
      (name) => sessionStorage.setItem("oncewire/lab-group", name),
      group,
    );
    await page.goto(origin);
    const lab = new LabPage(page);
    await lab.ready();
    return lab;
  }

  constructor(page) {
    this.page = page;
  }

  ready() {
    return this.page.waitForSelector('.lab[data-ready="true"]');
  }

  /** A counter on the card of a participant. */
  async counter(participant, name) {
    return this.#value(
      `[data-participant="${participant}"] [data-counter="${name}"]`,
    );
  }

  /** `missed`, `lost`, `duplicated`, `out-of-order` or `delivered`, of all subscribers. */
  total(name) {
    return this.#value(`[data-total="${name}"]`);
  }

  async connectionId(participant) {
    return this.page.getAttribute(
      `[data-participant="${participant}"] [data-session]`,
      "data-session",
    );
  }

  /** In a cluster: waits until the card names the gateway that has a participant's socket. */
  node(participant) {
    const card = `[data-participant="${participant}"] [data-node]`;
    return until(`the gateway of ${participant}`, () =>
      this.page.getAttribute(card, "data-node"),
    );
  }

  /** The id that a publisher puts in its messages. */
  publisherId(participant) {
    return this.page.getAttribute(
      `[data-participant="${participant}"]`,
      "data-publisher",
    );
  }

  boot() {
    return this.page.getAttribute("#gateway", "data-boot");
  }

  /** The page's full description of the latest fault. */
  async story() {
    return (await this.page.textContent(".incidents li")).replaceAll(
      "\u00a0",
      " ",
    );
  }

  /** Chooses whose socket the next fault hits. */
  async aim(participant) {
    await this.page.check(`input[name="target"][value="${participant}"]`);
  }

  async press(button) {
    await this.page.click(`#fault-${button}:not([aria-disabled="true"])`);
  }

  /** Presses a step of the tour, and returns how it ended. */
  async tour(step) {
    await this.page.click(`#tour-${step}[aria-disabled="false"]`);
    return this.page.getAttribute(
      `#tour-${step}:not([data-state="new"], [data-state="running"])`,
      "data-state",
    );
  }

  setRate(perSecond) {
    return this.page.selectOption("#rate", String(perSecond));
  }

  /** Waits until the page has evaluated its latest incident, and returns the description. */
  async judged() {
    await this.page.waitForSelector(
      '.story-box:is([data-state="good"], [data-state="bad"], [data-state="failed"])',
    );
    return this.story();
  }

  /** Stops publishing and waits until everything was acknowledged and delivered as far as the page knows. */
  async settle() {
    await this.setRate(0);
    // After these refreshes, all messages that were already due have been published and counted.
    const refreshes = async () =>
      Number(await this.page.getAttribute(".lab", "data-refreshes"));
    const before = await refreshes();
    await until(
      "fresh counters",
      async () => (await refreshes()) >= before + 2,
    );
    await until("everything acknowledged and delivered", async () => {
      const outboxes = await Promise.all(
        PUBLISHERS.map((name) => this.counter(name, "outbox")),
      );
      const waiting = await Promise.all(
        SUBSCRIBERS.map((name) => this.counter(name, "waiting")),
      );
      return [...outboxes, ...waiting].every((count) => count === 0);
    });
  }

  /** Asserts that the page reports no delivery errors, except `missed` messages of S1, which had a notice. */
  async assertSpotless(missed = 0) {
    for (const name of ["lost", "duplicated", "out-of-order"]) {
      assert.equal(await this.total(name), 0, `${name}: ${await this.story()}`);
    }
    assert.equal(await this.total("missed"), missed, await this.story());
    assert.equal(await this.counter("S1", "missed"), missed);
  }

  /** The number of messages that only S2 has received. Call `settle` first. */
  async shortfall() {
    const [first, second] = await Promise.all(
      SUBSCRIBERS.map((name) => this.counter(name, "delivered")),
    );
    return second - first;
  }

  /** Runs the comparison of the retry guard, and asserts that only the hub without it delivers an order twice. */
  async assertGuardComparison() {
    await this.page.click('#guard-run[aria-disabled="false"]');
    await this.page.waitForSelector('#guard-run[aria-disabled="false"]');
    const shown = (side) =>
      this.page.locator(`#guard-${side} :is(li, b)`).allTextContents();
    assert.deepEqual(await shown("off"), [
      "Order 1",
      "Order 2",
      "Order 2 again",
      "Order 3",
      "1 duplicated.",
    ]);
    assert.deepEqual(await shown("on"), [
      "Order 1",
      "Order 2",
      "Order 3",
      "Each order arrived once.",
    ]);
  }

  async #value(selector) {
    return Number(await this.page.getAttribute(selector, "data-value"));
  }
}
