/**
 * Official clients that publish and listen while their gateways restart.
 */
import assert from "node:assert/strict";
import { subscribe } from "node:diagnostics_channel";

import { Client, NO_RETRIES } from "../../tools/js/client.js";
import { inParallel, sleep, until } from "../../tools/js/waiting.js";
import { defer } from "./programs.js";

/** A list that gets the time of each attempt to resume a session at `via`. The official client has no event for that. */
export function watchReconnects(via) {
  const times = [];
  subscribe("http.client.request.start", ({ request }) => {
    if (
      request.host === via.address &&
      request.path.includes("awps_connection_id")
    )
      times.push(performance.now());
  });
  return times;
}

/** The largest number of these timestamps within any one second. */
function peakPerSecond(times) {
  let first = 0;
  return times.reduce((peak, time, index) => {
    while (times[first] <= time - 1000) first++;
    return Math.max(peak, index - first + 1);
  }, 0);
}

/**
 * Connects `clients` through `via` and restarts one gateway after the other. One member of each group publishes all the time,
 * with `pauseMs` between messages. Fails unless each client keeps its session and gets each message once and in order.
 * Returns the texts of each group.
 */
export async function rollingRestart(
  t,
  via,
  gateways,
  { clients = 12, groups = 3, pauseMs = 100 } = {},
) {
  const reconnects = watchReconnects(via);
  const all = [];
  const scope = { after: (cleanup) => defer(t, cleanup) };
  await inParallel(Array(clients).keys(), 32, async (index) => {
    all[index] = await Client.connect(scope, via, {
      token: { groups: [`g${index % groups}`] },
      ...NO_RETRIES,
    });
  });

  let isOver = false;
  const publish = async (client, group) => {
    const texts = [];
    await sleep((pauseMs * group) / groups);
    for (let isLast = false; !isLast; await sleep(pauseMs)) {
      isLast = isOver;
      const ackId = texts.push(`message ${texts.length}`);
      await client.sendUntilDone(`g${group}`, texts.at(-1), ackId);
    }
    return texts;
  };
  const restart = async () => {
    for (const gateway of gateways) await gateway.restart();
  };
  const [, ...sent] = await Promise.all([
    restart().finally(() => (isOver = true)),
    ...all.slice(0, groups).map(publish),
  ]);

  const due = all.map((_, index) => sent[index % groups]);
  // If this times out, the figures below say what is missing.
  await until("all messages", () =>
    all.every(({ messages }, index) => messages.length >= due[index].length),
  ).catch(() => {});
  const got = all.map(({ messages }) => messages.map(({ data }) => data));
  const lost = due.flatMap((texts, index) =>
    texts.filter((text) => !got[index].includes(text)),
  ).length;
  const replaced = all.filter((client) => client.disconnections > 0).length;
  t.diagnostic(
    `${clients} clients, ${sent.flat().length} published, ${got.flat().length} delivered, ${lost} lost, ${replaced} sessions lost, ` +
      `${reconnects.length} reconnects, at most ${peakPerSecond(reconnects)} in one second`,
  );
  assert.deepEqual({ lost, replaced }, { lost: 0, replaced: 0 });
  assert.deepEqual(got, due);
  assert.ok(reconnects.length >= clients, "each client had to move");
  for (const client of all) client.stop();
  return sent;
}
