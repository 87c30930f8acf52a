/**
 * What the client knows about whether the session is in a group. No frame says that
 * the server has added the session, so only a message, the ack of a join or
 * `renewed` makes it a `member`.
 *
 * - `outside`: it has not been in the group, has left it, or has lost its right.
 * - `member`: it is in the group.
 * - `absent`: `renewed` lacks the group, and no token has taken it away. The
 *   group's last messages may still follow, and then a `removed` frame.
 * - `removed`: the server has removed it, and the application knows that. The
 *   readers stay, and have a gap once the session is a member again.
 */
export type Standing = "outside" | "member" | "absent" | "removed";

/** The reasons for a gap with an error, other than a refused join. */
export const NOT_IN_GROUP = forbidden("the session is no longer in the group");
export const NOT_NAMED = forbidden(
  "the new session's token does not name the group",
);
export const REMOVED = forbidden("the server has removed the session");
export const SESSION_ENDED = forbidden("the group's session has ended");

function forbidden(message: string): { name: string; message: string } {
  return { name: "Forbidden", message };
}
