/**
 * Judges one client by a list of events, whose order is the only clock.
 *
 * | `event` | Other fields | The world records it |
 * |---|---|---|
 * | `client` | `features` | first |
 * | `group` | `group`, `historyMax` (0 without history), `inToken`? | for each group |
 * | `request` | `request`, `kind`, `isInvalid`? | before the client is told to publish. `kind` is the command |
 * | `send` | `id`, `group`, `request`?, `transaction`?, `stream`?, `noEcho`?, `partial`?, `optional`? | before anybody sends a message or a part of a stream |
 * | `logged` | `id` | when the witness gets it |
 * | `outcome` | `request`, `outcome` | when the client reports it. A later one replaces it |
 * | `session` | `connectionId` | when the client reports it |
 * | `cut` | | before the client's sockets are dropped |
 * | `revocation` | | before the client's tokens are revoked |
 * | `sessionEnd` | `connectionId`? | before the world ends that session, or does something that may end any |
 * | `tombstoneLost` | | before the world deletes a tombstone |
 * | `stop`, `start` | | before the client's process ends or begins. `stop` may have `endSession` |
 * | `rights` | `group` | before the client's access to the group changes |
 * | `settled` | | when all faults have ended, the queue is empty, and each reader has a message that was sent after that |
 * | `open` | `reader`, `group`, `isHandle`?, `isStrict`?, `rewind`? | before the reader's first event |
 * | `join`, `answer` | `reader` | before a group's own reader joins while it is owed nothing, and when that join has any outcome |
 * | `ready` | `reader` | when its join has succeeded, or its token has put it into the group |
 * | `message` | `reader`, `id` | when the application gets the message, or for a consumer, commits it |
 * | `gap` | `reader` | when the client reports a gap |
 * | `end` | `reader` | before it leaves. It is owed nothing more until another `ready` |
 * | `left` | `reader` | when that leave has its outcome, even an unknown one. A message that is sent later and reaches it shows that it reads again |
 * | `job`, `completed` | `id` | when a job of an ordered subscription begins, and when its completion is accepted |
 *
 * Equal messages have the same `id`, and follow each other in their group. `transaction` and `stream` name what a
 * message belongs to. `noEcho` marks the client's own publish, `partial` a send with a filter or exclusions, and
 * `optional` a message that may expire or is not for this client. A strict reader must be told of a gap before its next
 * message. The others keep their names across restarts.
 *
 * A missing message shows only once a later one has arrived, so end with `settled`.
 */
import { checkPublishing } from "./publishing.js";
import { checkReading } from "./reading.js";
import { Run } from "./run.js";

/** Returns a sentence for each violation of a promise. */
export function judge(events) {
  const run = new Run(events);
  return [
    ...run.violations,
    ...checkSessions(run),
    ...checkPublishing(run),
    ...checkReading(run),
    ...checkJobs(run),
  ];
}

function* checkSessions(run) {
  const ends = run.all("sessionEnd");
  let previous;
  for (const { connectionId, time } of run.all("session")) {
    const isCause = (end) =>
      end.connectionId
        ? end.connectionId === previous
        : run.settledBefore(time) < end.time && end.time < time;
    if (previous && previous !== connectionId && !ends.some(isCause)) {
      yield `the session ${previous} was lost for no reason`;
    }
    previous = connectionId;
  }
}

function* checkJobs(run) {
  const completed = new Set();
  let last;
  for (const { event, id } of run.all("job", "completed")) {
    if (completed.has(id)) yield `job ${id} has come after its completion`;
    if (event === "completed") completed.add(id);
    const [job] = run.copiesOf(id);
    if (event === "completed" || job === last) continue;
    const next = run.log.find(
      ({ group, place }) => group === job.group && place > (last?.place ?? -1),
    );
    if (job !== next) yield `job ${id} has begun out of order`;
    last = job;
  }
}
