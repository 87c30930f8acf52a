/**
 * The rule that every message arrives, or a gap says so. This judges the events of one group, or those of the direct
 * messages. Their order is the only clock.
 *
 * | `event` | Other fields | It is recorded |
 * |---|---|---|
 * | `send` | `id` | before the server sends a message. Each is stored before the next is sent |
 * | `exit` | | before the session is put out of the group, in a way that the client can't undo |
 * | `message` | `id` | when the application gets the message, or for a consumer, commits it |
 * | `gap` | `error`, if it has one | when the gap listener is called |
 */

/**
 * Returns the messages that the application has neither got nor been warned of. Each has its `id`, and `overtakenBy` if a
 * later message has arrived. Otherwise the message or its gap may still come.
 */
export function silentMisses(events) {
  const timed = events.map((event, time) => ({ ...event, time }));
  const all = (name) => timed.filter(({ event }) => event === name);
  const misses = [];
  let previous;
  for (const send of all("send")) {
    const next = all("message").find(({ id }) => id >= send.id);
    if (next?.id === send.id) {
      previous = send;
      continue;
    }
    // An application reloads its state at a gap, so a gap does not cover what is sent later. The exception is the gap
    // which says that the session is out of the group.
    const exit = all("exit").find(({ time }) => time > (previous?.time ?? -1));
    const from = Math.min(send.time, exit?.time ?? Infinity);
    const to = next?.time ?? Infinity;
    if (all("gap").some(({ time }) => from < time && time < to)) continue;
    misses.push({ id: send.id, overtakenBy: next?.id });
  }
  return misses;
}

/** Counts the gaps without an error that lie between two messages of which the second is the next one sent. */
export function countNeedlessGaps(events) {
  const sent = events.filter(({ event }) => event === "send");
  const indexOf = (id) => sent.findIndex((send) => send.id === id);
  let count = 0;
  let gaps = 0;
  let highest = -1;
  for (const { event, id, error } of events) {
    if (event === "gap" && !error) gaps++;
    if (event !== "message" || indexOf(id) <= highest) continue;
    if (indexOf(id) === highest + 1) count += gaps;
    gaps = 0;
    highest = indexOf(id);
  }
  return count;
}
