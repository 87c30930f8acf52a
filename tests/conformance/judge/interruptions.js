/** Tells whether a run has reached the cases in which a client most easily repeats or loses messages. */
import { lastMessageOf, Run } from "./run.js";

/**
 * Counts the events named `fault` at which a reader was inside a `"transaction"` or a `"stream"`: its last message
 * was not before the first of that, and was before the last.
 */
export function countInterruptions(events, fault, whole) {
  const run = new Run(events);
  const readers = [...run.readers.values()];
  const isInterruption = ({ time }) =>
    readers.some((reader) => isInside(reader, whole, time, run));
  return run.all(fault).filter(isInterruption).length;
}

function isInside(reader, whole, time, run) {
  const last = lastMessageOf(reader, time);
  if (last?.place === undefined) return false;
  if (reader.end.some((endedAt) => endedAt < time)) return false;
  const namesIn = (messages) =>
    messages
      .filter((message) => message.group === reader.group && message[whole])
      .map((message) => message[whole]);
  const begun = namesIn(run.log.slice(0, last.place + 1));
  const unfinished = namesIn(run.log.slice(last.place + 1));
  return unfinished.some((name) => begun.includes(name));
}
