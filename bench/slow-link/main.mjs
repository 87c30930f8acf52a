/** Runs scenarios at the same time, because they mostly wait, and prints their figures. */
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";

import { CHAT, DEFAULTS, SCENARIOS } from "./scenarios.mjs";
import { readWithAzureSdk, startBrowser, startServers } from "./stage.mjs";

/**
 * @import { Feed, Scenario, Sent } from "./scenarios.mjs"
 * @typedef {Awaited<ReturnType<typeof startServers>>} Servers
 */

const WARM_UP_MS = 20_000;
const PUBLISHING_MS = 80_000;
/** The last values of a fast link arrive in this time. */
const GRACE_MS = 2_000;

const USAGE = `Usage: bench/slow-link/run [SCENARIO...]

Measures \`latest\` values in Chromium, behind the sample nginx and a throttled link
with a round trip of 100 ms. Deltas are off. Each scenario has a gateway of its own,
and publishes for ${PUBLISHING_MS / 1000} s, of which ${WARM_UP_MS / 1000} s are a warm-up.

It needs Chromium, nginx, OpenSSL and Python. The gateway is the one in
ONCEWIRE_BIN_DIR, or else in target/debug.

Scenarios (default: ${DEFAULTS.join(" ")}):
${Object.entries(SCENARIOS)
  .map(([name, { title }]) => `  ${name.padEnd(12)}${title}`)
  .join("\n")}`;

/**
 * Returns the messages that the gateway has accepted. The library drops a value that a newer one overtakes.
 * @type {(hub: Servers["hub"], feed: Feed, start: number) => Promise<Sent[]>}
 */
async function publish(hub, { groups, perSecond, content }, start) {
  /** @type {Promise<Sent[]>[]} */
  const calls = [];
  for (let ms = 0; ms < PUBLISHING_MS; ms += 1000 / perSecond) {
    await sleep(Math.max(1, start + ms - Date.now()));
    for (const group of groups) {
      const sent = { group, sentAt: Date.now() };
      const json = { ...sent, content: content(`${group} ${ms}`) };
      const call = hub.publish(group, { json }, { latest: group !== CHAT });
      calls.push(call.then(({ dropped }) => (dropped ? [] : [sent])));
      // In a changing order, tiles would get their turns by chance.
      if (groups.length > 1) await call;
    }
  }
  return (await Promise.all(calls)).flat();
}

/**
 * Returns the time at which the link works again.
 * @type {(link: Servers["link"], stallMs: number | undefined) => Promise<number>}
 */
async function stall(link, stallMs) {
  if (stallMs) {
    await sleep(WARM_UP_MS);
    link.kill("SIGSTOP");
    await sleep(stallMs);
    link.kill("SIGCONT");
  }
  return Date.now();
}

/** @type {(scenario: Scenario, servers: Servers, read: import("./stage.mjs").Reader) => Promise<string>} */
async function measure({ title, feeds, stallMs, figures }, servers, read) {
  const start = Date.now();
  const [stallEnd, ...published] = await Promise.all([
    stall(servers.link, stallMs),
    ...feeds.map((feed) => publish(servers.hub, feed, start)),
  ]);
  await sleep(GRACE_MS);
  const { arrivals, disconnects } = await read();
  const [from, to] = [start + WARM_UP_MS, start + PUBLISHING_MS];
  const trace = { sent: published.flat(), arrivals, from, to, stallEnd };
  return `${title}\n  ${figures(trace)}; disconnects: ${disconnects}`;
}

/** @type {(scope: import("./stage.mjs").Scope, scenarios: Scenario[]) => Promise<string[]>} */
async function measureAll(scope, scenarios) {
  const stages = [];
  for (const scenario of scenarios) {
    stages.push({ scenario, servers: await startServers(scope, scenario) });
  }
  // The browser starts last, so it ends first, and does not see the servers stop.
  const readInBrowser = await startBrowser(scope);
  const runs = [];
  for (const { scenario, servers } of stages) {
    const read = await (scenario.usesAzureSdk
      ? readWithAzureSdk(scope, servers.url)
      : readInBrowser(servers.url));
    runs.push(() => measure(scenario, servers, read));
  }
  return Promise.all(runs.map((run) => run()));
}

const { values, positionals } = parseArgs({
  options: { help: { type: "boolean" } },
  allowPositionals: true,
  strict: false,
});
const names = positionals.length > 0 ? positionals : DEFAULTS;
const isKnown = names.every((name) => Object.hasOwn(SCENARIOS, name));
if (Object.keys(values).length > 0 || !isKnown) {
  console.log(USAGE);
  process.exit(values.help ? 0 : 2);
}

{
  await using cleanups = new AsyncDisposableStack();
  /** @type {import("./stage.mjs").Scope} */
  const scope = {
    after: (cleanup) => cleanups.defer(async () => void (await cleanup())),
  };
  const scenarios = names.map((name) => SCENARIOS[name]);
  console.log((await measureAll(scope, scenarios)).join("\n"));
}
process.exit();
