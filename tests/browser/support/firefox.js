/**
 * Debian's Firefox with a fresh profile, driven by Puppeteer: Playwright needs a patched or a newer Firefox.
 * It takes much CPU time to start, so start it once in each file.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";

import { launch } from "puppeteer-core";

import { PATIENCE_MS } from "../../tools/js/waiting.js";

/**
 * Neither these nor Puppeteer's own preferences touch `network.websocket`. So Firefox delays a socket after a failed
 * one, as it does for users. It remembers failures across tabs, so give each test a port of its own.
 */
const PREFERENCES = {
  // Whatever is not for loopback goes to a closed port, so Firefox's own services reach no network.
  "network.proxy.type": 1,
  "network.proxy.http": "127.0.0.1",
  "network.proxy.http_port": 1,
  "network.proxy.ssl": "127.0.0.1",
  "network.proxy.ssl_port": 1,
  "network.proxy.allow_bypass": false,
  "network.proxy.failover_direct": false,
  // Spare processes only cost CPU time.
  "dom.ipc.processPrelaunch.enabled": false,
};

/** Firefox reports a broken connection like an exception of the page. */
const BROKEN_CONNECTION =
  /Firefox can’t establish a connection to|The connection to \S+ was interrupted/;

export class Firefox {
  #errors = [];
  #firefox;

  /** Starts a browser that accepts any certificate. It is closed after test `t`, which fails if a page has thrown. */
  static async launch(t) {
    const executablePath =
      process.env.ONCEWIRE_FIREFOX ?? "/usr/bin/firefox-esr";
    assert.ok(
      existsSync(executablePath),
      `${executablePath} is not there: install Firefox, or name it in ONCEWIRE_FIREFOX`,
    );
    const browser = new Firefox();
    browser.#firefox = await launch({
      browser: "firefox",
      executablePath,
      extraPrefsFirefox: PREFERENCES,
      acceptInsecureCerts: true,
      timeout: PATIENCE_MS,
      protocolTimeout: PATIENCE_MS,
    });
    t.after(async () => {
      await browser.#firefox.close();
      assert.deepEqual(browser.#errors, [], "the pages had errors");
    });
    return browser;
  }

  /** Opens a tab, and returns it as Puppeteer's `Page`. `expected` matches the errors that the test provokes. */
  async page({ expected } = {}) {
    const page = await this.#firefox.newPage();
    page.setDefaultTimeout(PATIENCE_MS);
    page.on("pageerror", ({ message, stack }) => {
      if (BROKEN_CONNECTION.test(message) || expected?.test(message)) return;
      this.#errors.push(stack ?? message);
    });
    return page;
  }
}
