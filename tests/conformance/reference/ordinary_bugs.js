/**
 * Bugs that break a rule only in a corner, as clients that were written from the specification have had them. By name,
 * each has its `rule`, the `title` of the scenario that finds it, and the kit's `message`.
 */

const HASH_ORDER = /got "64" in place of "61".*hash map/;
const ESCAPING = {
  rule: "1.7",
  title: "texts and group names may have any character",
};
const NO_JSON = /the client has sent a frame that is not valid: \{"/;

export const ORDINARY_BUGS = {
  "hash order after a resume": {
    rule: "1.12",
    title: "many requests are sent again in order",
    message: HASH_ORDER,
  },
  "hash order in a retry": {
    rule: "1.9",
    title: "many requests are sent again in order",
    message: HASH_ORDER,
  },
  "hash order in a new session": {
    rule: "2.5",
    title: "many publishes are sent again in order",
    message: HASH_ORDER,
  },
  "unescaped quote": { ...ESCAPING, message: NO_JSON },
  "unescaped backslash": { ...ESCAPING, message: NO_JSON },
  "unescaped line feed": { ...ESCAPING, message: NO_JSON },
  "unescaped control character": { ...ESCAPING, message: NO_JSON },
  "unescaped group": { ...ESCAPING, message: NO_JSON },
  "undecoded escape": { ...ESCAPING, message: /the application got .*u001b/ },
  "stop when the route fails": {
    rule: "1.1",
    title: "a call of the route that fails is tried again",
    message: /waiting for another call of the route/,
  },
  "stop at any 403": {
    rule: "1.13",
    title: "a 400, 401 or 403 that is not the gateway's is tried again",
    message: /waiting for another attempt after a 403 without x-ms-error-code/,
  },
  "growing resume URL": {
    rule: "1.11",
    title: "the resume URL does not grow",
    message: /has awps_connection_id more than once/,
  },
  "no gap after an unanswered join": {
    rule: "2.9",
    title: "what a session has got before its join's ack is lost with a gap",
    message: /waiting for the event gap/,
  },
  "no gap at the return": {
    rule: "3.10",
    title: "a group that the server adds again has another gap first",
    message: /the application got "b" before the gap/,
  },
  "late gap": {
    rule: "3.7",
    title: "without history, the gap comes before the next message",
    message: /the application got "c" before the gap/,
  },
};
