/**
 * Debian's Chromium with a fresh profile, and pages whose errors fail the test.
 */
import assert from "node:assert/strict";
import { existsSync } from "node:fs";

import { chromium } from "playwright-core";

import { PATIENCE_MS } from "../../tools/js/waiting.js";

export const FLAGS = [
  "--no-sandbox",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];

/** Chromium's error messages for a connection that a test broke on purpose. */
const BROKEN_CONNECTION =
  /^(WebSocket connection to '.*' failed|Failed to load resource: net::ERR_)/;

/** A gateway that is stopping, or its proxy, answers the client's probe like this. */
const FAILED_PROBE = /^Failed to load resource: .* status of 50[23]/;

/** Playwright's `routeWebSocket` passes a frame on without checking that the real socket is still open. */
const LATE_FRAME = /^WebSocket is already in CLOSING or CLOSED state/;

/** In a cluster the page repeats a request until it reaches the gateway that has a socket. The others answer 404. */
const OTHER_GATEWAY = /^Failed to load resource: .* status of 404/;

/** The browser that `tests/run --all` installs. */
const HEADLESS_SHELL = "/usr/lib/chromium/chromium-headless-shell";

export function chromiumPath() {
  const installed = existsSync(HEADLESS_SHELL)
    ? HEADLESS_SHELL
    : "/usr/bin/chromium";
  const found = process.env.ONCEWIRE_CHROMIUM ?? installed;
  assert.ok(
    existsSync(found),
    `${found} is not there: install Chromium, or name it in ONCEWIRE_CHROMIUM`,
  );
  return found;
}

export class Browser {
  /** A browser that trusts the key of `gateway`'s certificate, and no other; closed before the gateway is stopped. */
  static async launch(
    gateway,
    {
      breaksConnections = false,
      refusals = [],
      hasBackForwardCache = false,
      ...contextOptions
    } = {},
  ) {
    const browser = new Browser();
    browser.errors = [];
    browser.breaksConnections = breaksConnections;
    // HTTP statuses that the test provokes. Chromium logs each as an error.
    browser.refusals = refusals;
    browser.isCluster = gateway.isCluster;
    const args = gateway.keyHash
      ? [...FLAGS, `--ignore-certificate-errors-spki-list=${gateway.keyHash}`]
      : [...FLAGS];
    // Only the headless shell needs this.
    if (hasBackForwardCache) args.push("--enable-bfcache");
    const ignoreDefaultArgs = hasBackForwardCache
      ? ["--disable-back-forward-cache"]
      : [];
    browser.chromium = await chromium.launch({
      executablePath: chromiumPath(),
      args,
      ignoreDefaultArgs,
    });
    gateway.welcome(async () => {
      await browser.chromium.close();
      assert.deepEqual(browser.errors, [], "the pages had errors");
    });
    browser.context = await browser.chromium.newContext({
      // Without a GPU, the demo's moving timeline takes a third of a core.
      reducedMotion: "reduce",
      ...contextOptions,
    });
    browser.context.setDefaultTimeout(PATIENCE_MS);
    return browser;
  }

  /** Puts `handler` between the page and the gateway. The client's check passes it, so the client stays on WebSockets. */
  async routeSockets(page, handler) {
    this.routesSockets = true;
    await page.routeWebSocket(/client(?!.*=check$)/, handler);
  }

  async page() {
    const page = await this.context.newPage();
    page.on("pageerror", (error) =>
      this.errors.push(error.stack ?? error.message),
    );
    page.on("console", (message) => {
      if (!["error", "warning"].includes(message.type())) return;
      const text = message.text();
      if (this.breaksConnections && BROKEN_CONNECTION.test(text)) return;
      const isProbe = message.location().url.includes("/client/hubs/");
      if (this.breaksConnections && isProbe && FAILED_PROBE.test(text)) return;
      if (this.routesSockets && LATE_FRAME.test(text)) return;
      if (
        this.refusals.some((status) =>
          text.includes(`responded with a status of ${status}`),
        )
      )
        return;
      if (
        this.isCluster &&
        OTHER_GATEWAY.test(text) &&
        message.location().url.includes("/demo/")
      )
        return;
      this.errors.push(
        text.replace(/(access_token|awps_reconnection_token)=[^&' ]*/g, "$1=…"),
      );
    });
    return page;
  }
}
