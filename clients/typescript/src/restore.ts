/** Opens the store, and gives each part what the previous client has left there. */
import { optional } from "./base/async.js";
import { ORPHANS_KEY } from "./groups/inbox.js";
import { upgradeGroups } from "./groups/upgrade.js";
import { parseWatermark } from "./groups/watermark.js";
import type { ClientUrl } from "./link/client_url.js";
import type * as Api from "./options.js";
import type { Parts } from "./parts.js";
import { STATE_KEY } from "./requests/requests.js";
import { invokeResult, publishResult, toRequestInfo } from "./translator.js";

export interface RestoreOwner {
  /** The URL that tells whose store it is. Absent if the client stops first. */
  firstUrl(): Promise<ClientUrl | undefined>;
  onSessionLost(reason: string): void;
}

export async function restore(
  parts: Parts,
  owner: RestoreOwner,
): Promise<Omit<Api.StartResult, "resumed">> {
  const { settings, journal, session, renewal, urls } = parts;
  const { requests, inbox, groups, streams, subscriptions, router } = parts;
  const content = await journal.open(upgradeGroups);
  const stored = await session.keepIfOwn(content, () => owner.firstUrl());
  // It is read only now, because until the store was locked, another process
  // could have advanced it.
  const watermark = await settings.watermark?.();
  // An invalid one must throw before anything has changed.
  if (watermark) parseWatermark(watermark);

  const url = urls.latest;
  session.restore(stored, url);
  if (url) renewal.offer(url);
  const hasSession = session.current !== undefined;
  inbox.restore(stored, hasSession);
  const restored = requests.restore(stored, hasSession);
  const writers = streams.restore(stored, restored);
  groups.restore(stored, restored);
  subscriptions.restore(stored);
  if (watermark) takeWatermark(parts, owner, watermark);
  const isLate =
    settings.acknowledgesLate || settings.acknowledge === "processed";
  if (session.current) groups.onRestored(stored, isLate && !inbox.hasDropped);
  else groups.onSessionLost(true);
  journal.set(ORPHANS_KEY, undefined);

  for (const { input, result } of restored) {
    // Its outcome tells whether its input must be given out again.
    if (input) router.holdUntil(result.promise);
  }
  const pending = restored.map(({ frame, result }) => {
    const outcome = result.promise.then((response) => ({
      ...publishResult(response),
      ...invokeResult(response),
    }));
    return {
      ...toRequestInfo(frame),
      result: optional(outcome),
    };
  });
  return { state: stored.get(STATE_KEY), pending, streams: writers };
}

function takeWatermark(
  parts: Parts,
  owner: RestoreOwner,
  watermark: string,
): void {
  const { session, inbox, groups } = parts;
  if (parseWatermark(watermark).clientId === session.clientId) {
    return inbox.onCommitted(watermark);
  }
  if (!groups.noteForeignWatermark(watermark)) return;
  // This store's session and places would repeat what the other has processed.
  void session.end();
  owner.onSessionLost("the watermark is from another store");
  session.forget();
  groups.onStoreLost();
}
