/** Converts the groups in a store of version 5, in which each reader had its own place. */
import type { Stored } from "../stores/journal.js";
import type { ErrorDetail, Metadata } from "../wire/frames.js";
import {
  DIRECT,
  GAP_KEY_PREFIX,
  LOSS_KEY_PREFIX,
  type StoredGap,
} from "./gaps.js";
import { NOTICE_KEY } from "./groups.js";
import { PLACE_KEY_PREFIX } from "./inbox.js";
import {
  type Ground,
  MEMBERSHIP_KEY_PREFIX,
  type Standing,
  type StoredMembership,
} from "./membership.js";
import type { Place } from "./place.js";
import type { DueGap } from "./reader.js";

interface OldMembership {
  joinedFor: "nobody" | "messages" | "handles";
  isNamed: boolean;
  /** Absent before commit 0528abf9. */
  standing?: "outside" | "member" | "absent" | "removed";
  messages?: { state: string; skipThrough: number };
  metadata?: Metadata;
  gap?: OldGap;
  rewinds: { after: number; readerId?: string; mayRepeat: boolean }[];
  barredAfter?: number;
}

interface OldGap {
  refusal?: ErrorDetail;
}

interface OldUntold {
  gap?: OldGap;
  isLost?: unknown;
}

const UNUSED: OldMembership = {
  joinedFor: "nobody",
  isNamed: false,
  standing: "outside",
  rewinds: [],
};

/** Returns the new values by key. `undefined` deletes one. */
export function upgradeGroups(stored: Stored): Map<string, unknown> {
  const changes = new Map<string, unknown>([
    [NOTICE_KEY, stored.get("removal")],
    ["removal", undefined],
    ["overtaken", undefined],
  ]);
  function addGap(group: string, { refusal }: OldGap): void {
    const reason = refusal ? "permission" : "restart";
    const gap: StoredGap = { group, reason, refusal };
    changes.set((refusal ? LOSS_KEY_PREFIX : GAP_KEY_PREFIX) + group, gap);
  }

  const owed = new Set(stored.get<string[]>("overtaken"));
  for (const [group, untold] of stored.list<OldUntold>(GAP_KEY_PREFIX)) {
    changes.set(GAP_KEY_PREFIX + group, undefined);
    if (untold.gap) addGap(group, untold.gap);
    if (untold.isLost && group === DIRECT) addGap(group, {});
    else if (untold.isLost) owed.add(group);
  }
  const memberships = new Map<string, OldMembership>([
    ...[...owed].map((group) => [group, UNUSED] as const),
    ...stored.list<OldMembership>(MEMBERSHIP_KEY_PREFIX),
  ]);
  for (const [group, old] of memberships) {
    if (old.gap?.refusal) addGap(group, old.gap);
    const place = stored.get<Place>(PLACE_KEY_PREFIX + group);
    const membership = convert(old, place, owed.has(group));
    changes.set(MEMBERSHIP_KEY_PREFIX + group, membership);
  }
  return changes;
}

function convert(
  old: OldMembership,
  place: Place | undefined,
  isOwed: boolean,
): StoredMembership {
  const { joinedFor, isNamed, messages, metadata, barredAfter = 0 } = old;
  const { state, skipThrough = 0 } = messages ?? {};
  const was = old.standing ?? (state === "outside" ? "outside" : "member");
  const isMember = was === "member" || was === "absent";
  const grounds: Ground[] = [];
  if (joinedFor === "messages") grounds.push("join");
  if (isNamed) grounds.push("token");
  if (joinedFor === "nobody" && !isNamed && isMember) grounds.push("server");

  const isBarred = state === "barred";
  const awaitsRewind = place?.rewind !== undefined && place.seen !== undefined;
  const isBehind = isBarred || state === "continuing" || awaitsRewind;
  let standing: Standing = isMember ? "in" : "out";
  if (!isMember && joinedFor === "messages") standing = "returning";
  if (isBarred || was === "removed") standing = "out";

  const isMissed = isOwed || was === "removed" || (old.gap && !old.gap.refusal);
  let gap: DueGap | undefined;
  if (isMissed || isBehind) gap = { reason: "restart", isCertain: !!isMissed };

  const asked = old.rewinds.filter(
    ({ readerId, mayRepeat }) => readerId === "messages" && mayRepeat,
  );
  const askedAfter = asked.at(-1)?.after ?? 0;
  const continuedAfter = skipThrough > askedAfter ? skipThrough : 0;
  return {
    standing,
    grounds,
    isForHandles: joinedFor === "handles",
    cursor: {
      isBehind: isBehind && was !== "removed",
      continuedAfter: Math.max(continuedAfter, barredAfter),
      askedAfter,
      staleThrough: 0,
    },
    metadata,
    after: skipThrough,
    gap,
    handlesGap: joinedFor === "handles" ? "restart" : undefined,
  };
}
