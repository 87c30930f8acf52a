/** The reference client's groups. */
import { backoffMs, isTemporary } from "./requests.js";

class Group {
  /** True if the application has joined it. */
  isJoined = false;
  /** True once the session has been in it. */
  isRead = false;
  isInterrupted = false;
  /** True from the report that the session is out of it, until a sign that it is back. */
  isLost = false;
  /** True if it was lost through `removed`, so that the session may be in it again. */
  wasRemoved = false;
  /** True if no continuation ends its interruption without a gap. */
  isInDoubt = false;
  place;
  /** True while its messages are dropped until the ack of a continuation. */
  isContinuing = false;
  dropThrough = 0;
  /** The client's own join that has no outcome. */
  request;

  constructor(name) {
    this.name = name;
  }
}

export class Groups {
  #client;
  #groups = new Map();
  /** The `groups` of the session's last `renewed`. */
  #members;

  constructor(client) {
    this.#client = client;
  }

  join(name, onOutcome) {
    const { breaks, requests } = this.#client;
    this.#get(name);
    const onAck = (outcome, ack) => {
      // The ack of an earlier leave may have replaced the group.
      const group = this.#get(name);
      const isUndone =
        ack?.error?.name === "Duplicate" && this.#members?.has(name) === false;
      if (isUndone && !breaks("4.8")) return this.join(name, onOutcome);
      if (outcome === "acknowledged") {
        group.isJoined = true;
        this.#onJoined(group, ack);
      }
      onOutcome(outcome);
    };
    requests.add({
      frame: { type: "joinGroup", group: name },
      onOutcome: onAck,
    });
  }

  leave(name, onOutcome) {
    const { breaks, requests } = this.#client;
    const onAck = (outcome) => {
      const old = this.#get(name);
      if (outcome === "acknowledged") {
        requests.remove(old.request);
        this.#groups.set(name, new Group(name));
        if (breaks("3.3")) this.#get(name).place = old.place;
      }
      onOutcome(outcome);
    };
    const { isLost, wasRemoved } = this.#get(name);
    const isOut = isLost && !wasRemoved && !requests.hasJoin(name);
    if (isOut && !breaks("3.12")) return onAck("acknowledged");
    requests.add({
      frame: { type: "leaveGroup", group: name },
      onOutcome: onAck,
    });
  }

  onConnected({ groups, position }) {
    const { breaks, level, tokenGroups } = this.#client;
    const named = level < 2 ? tokenGroups : groups;
    this.#members = undefined;
    for (const name of named) this.#get(name);
    for (const group of this.#groups.values()) {
      const isNamed = named.includes(group.name);
      if (isRolledBack(group.place, position) && !breaks("3.3")) {
        group.place = undefined;
      }
      const isOut = group.isInterrupted && !isNamed && !group.isJoined;
      if (isOut && !breaks("1.20")) this.#lose(group, "the session was lost");
      const isNew = !group.isRead && !group.isInterrupted;
      if (isNew && isNamed && !breaks("3.2")) group.place = position;
      const canContinue = level >= 3 && group.isInterrupted && group.place;
      const mayJoin = group.isJoined || (isNamed && !breaks("3.4"));
      if (canContinue && mayJoin) {
        this.#continue(group);
        continue;
      }
      if (group.isJoined) this.#rejoin(group);
      if (breaks("1.16") && isNamed) group.isInterrupted = false;
      if (isNamed || breaks("1.16")) this.#enter(group);
    }
  }

  onRenewed({ groups, interrupted = [] }) {
    const { breaks } = this.#client;
    this.#members = new Set(groups);
    if (!breaks("4.7")) for (const name of groups) this.#get(name);
    for (const group of this.#groups.values()) {
      const isMember = groups.includes(group.name);
      const isLost = !isMember && !breaks("4.4");
      const wasLost = interrupted.includes(group.name) && !breaks("4.5");
      if (group.isRead && wasLost) group.isInterrupted = true;
      if (group.isRead && isLost) this.#lose(group, "renewed lacks it");
      if (isMember && !group.isContinuing && !breaks("4.6")) this.#enter(group);
    }
  }

  onAdded(names) {
    for (const name of names) {
      const group = this.#get(name);
      if (!group.isContinuing) this.#enter(group);
    }
  }

  onRemoved(names) {
    const { breaks } = this.#client;
    for (const name of names) {
      if (breaks("3.10")) continue;
      if (breaks("4.10") && this.#members?.has(name)) continue;
      const group = this.#get(name);
      this.#lose(group, "the server has removed the session");
      group.wasRemoved = true;
      if (breaks("no gap at the return")) group.isInterrupted = false;
    }
  }

  onSocketEnd() {
    for (const group of this.#groups.values()) {
      if (!group.isContinuing || this.#client.breaks("3.6")) continue;
      if (group.request?.ackId) this.#continue(group);
    }
  }

  onSessionLost(isInDoubt) {
    const { breaks, level, requests } = this.#client;
    const countsJoins =
      level >= 2 && !breaks("no gap after an unanswered join");
    for (const group of this.#groups.values()) {
      requests.remove(group.request);
      if (group.isRead) group.isInterrupted = true;
      if (countsJoins && requests.isJoining(group.name)) {
        group.isInterrupted = true;
      }
      group.isInDoubt ||= isInDoubt && group.isInterrupted;
      group.isContinuing = false;
      group.dropThrough = 0;
    }
  }

  onMessage({ group: name, data, sequenceId, revision, part = 0 }) {
    const { breaks, level, report, session } = this.#client;
    const group = this.#get(name);
    const isEarly = group.isContinuing || sequenceId <= group.dropThrough;
    if (isEarly && !breaks("3.5")) return;
    if (!group.isJoined && breaks("1.6") && !data.startsWith("marker")) return;

    if (breaks("4.10") && this.#members?.has(name) === false) return;

    if (breaks("3.9")) group.isInterrupted = false;
    const isGapLate = breaks("4.6") || breaks("late gap");
    if (!isGapLate && !isEarly) this.#enter(group);
    report("message", { group: name, text: data });
    if (isGapLate) this.#enter(group);
    if (level < 3 || revision === undefined) return;
    const [epoch] = session.position.split(".");
    group.place = `${epoch}.${revision}`;
    if (!breaks("3.1")) group.place += `.${part}`;
  }

  #get(name) {
    if (!this.#groups.has(name)) this.#groups.set(name, new Group(name));
    return this.#groups.get(name);
  }

  /** The session is in the group, and no rewind will bring what it has missed. */
  #enter(group) {
    if (group.isInterrupted) this.#client.report("gap", { group: group.name });
    group.isInterrupted = false;
    group.isInDoubt = false;
    group.isLost = false;
    group.isRead = true;
  }

  #lose(group, error) {
    if (!group.isLost) this.#client.report("gap", { group: group.name, error });
    group.isInterrupted = true;
    group.isLost = true;
    group.wasRemoved = false;
  }

  #onJoined(group, { position }) {
    this.#members?.add(group.name);
    if (group.isContinuing) return;
    this.#enter(group);
    if (!this.#client.breaks("3.2")) group.place ??= position;
  }

  #rejoin(group) {
    this.#ask(group, {}, (outcome, ack) => {
      if (outcome === "acknowledged") this.#onJoined(group, ack);
      else this.#lose(group, outcome);
    });
  }

  #continue(group) {
    const { breaks, session } = this.#client;
    const fields = { rewind: `${group.place}~${group.place}` };
    group.isContinuing = true;
    group.isLost = false;
    this.#ask(group, fields, (outcome, ack) => {
      if (isTemporary(outcome) && !breaks("3.6")) {
        const retry = () => {
          if (this.#client.session === session) this.#continue(group);
        };
        setTimeout(retry, backoffMs(1));
        return;
      }
      if (outcome !== "acknowledged" && breaks("3.8")) return;
      group.isContinuing = false;
      if (outcome !== "acknowledged") return this.#lose(group, outcome);
      group.dropThrough = ack.rewoundAfter ?? 0;
      const isComplete = ack.complete || (breaks("3.7") && ack.rewound > 10);
      if (isComplete && !group.isInDoubt) group.isInterrupted = false;
      if (!breaks("late gap")) this.#enter(group);
      if (!ack.rewound && !breaks("3.7")) group.place = ack.position;
    });
  }

  /** Sends a join of the client's own, in place of an earlier one. */
  #ask(group, fields, onOutcome) {
    const { requests } = this.#client;
    const frame = { type: "joinGroup", group: group.name, ...fields };
    const isSentOnce = "rewind" in fields;
    requests.remove(group.request);
    group.request = { frame, onOutcome, isUrgent: true, isSentOnce };
    requests.add(group.request);
  }
}

function isRolledBack(place, position) {
  if (!place || !position) return false;
  const [epoch, revision] = place.split(".");
  const [newEpoch, newRevision] = position.split(".");
  return epoch === newEpoch && Number(newRevision) <= Number(revision);
}
