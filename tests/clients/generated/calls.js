/**
 * Calls of each operation with only its required arguments, and everything that they may change in a `Hub`.
 *
 * - `path` replaces some of the usual path parameters, which `every_operation.js` has.
 * - `body` may be a function of the hub.
 * - `changes` has the parts of `Hub.state()` that differ afterwards. `null` means that a part is gone.
 * - `read` picks something from the response, as the client has decoded it, and `returns` is its expected value.
 */
import { EMPTY_GROUP, TUNED } from "./hub.js";

const GIB = 2 ** 30;

const clients = (state, ...names) =>
  Object.fromEntries(names.map((name) => [name, state]));
const sent = (message, ...names) => ({
  clients: clients({ got: [message] }, ...names),
});
const closed = (groups, ...names) => ({
  clients: clients("closed", ...names),
  groups,
});
const jobs = (counters) => ({ subscriptions: { jobs: counters } });
const tuned = (settings) => ({ subscriptions: { tuned: settings } });
const dataOf = ({ value }) => value.map(({ data }) => data);

const ALL_CLOSED = closed({ red: [], blue: [] }, "ann1", "ann2", "bob");
const ANN_CLOSED = closed({ red: ["bob"], blue: [] }, "ann1", "ann2");

const SENDS = [
  {
    operation: "sendToAll",
    body: "hello",
    status: 202,
    changes: sent({ json: "hello" }, "ann1", "ann2", "bob"),
  },
  {
    operation: "sendToGroup",
    body: { order: "A17" },
    status: 202,
    changes: sent({ json: { order: "A17" } }, "ann1", "bob"),
  },
  {
    operation: "sendToUser",
    body: ["é", true],
    status: 202,
    changes: sent({ json: ["é", true] }, "ann1", "ann2"),
  },
  {
    operation: "sendToConnection",
    body: 1.5,
    status: 202,
    changes: sent({ json: 1.5 }, "ann1"),
  },
  {
    operation: "sendTransaction",
    body: { messages: [{ user: "bob", data: { order: "A17" } }] },
    status: 202,
    changes: sent({ json: { order: "A17" } }, "bob"),
  },
  {
    operation: "sendTransaction",
    about: "text and bytes, which not every client can send otherwise",
    body: {
      messages: [
        { user: "bob", dataType: "text", data: "hello" },
        { user: "bob", dataType: "binary", data: "AP8=" },
      ],
    },
    status: 202,
    changes: {
      clients: { bob: { got: [{ text: "hello" }, { binary: "AP8=" }] } },
    },
  },
];

const CONNECTIONS = [
  { operation: "closeAllConnections", status: 204, changes: ALL_CLOSED },
  {
    operation: "closeGroupConnections",
    status: 204,
    changes: closed({ red: [], blue: ["ann2"] }, "ann1", "bob"),
  },
  { operation: "closeUserConnections", status: 204, changes: ANN_CLOSED },
  {
    operation: "closeConnection",
    status: 204,
    changes: closed({ red: ["bob"], blue: ["ann2"] }, "ann1"),
  },
  { operation: "revokeTokens", status: 204, changes: ANN_CLOSED },
  { operation: "connectionExists", status: 200 },
  { operation: "userExists", status: 200 },
  {
    operation: "grantPermission",
    path: { permission: "joinLeaveGroup" },
    query: { targetName: "red" },
    status: 200,
    changes: { clients: { ann1: { joinLeaveGroup: true } } },
  },
  {
    operation: "revokePermission",
    query: { targetName: "red" },
    status: 204,
    changes: { clients: { ann1: { sendToGroup: false } } },
  },
  { operation: "checkPermission", query: { targetName: "red" }, status: 200 },
  {
    operation: "generateClientToken",
    status: 200,
    read: ({ token }) => {
      const claims = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
      return [
        claims.sub,
        claims.role,
        Math.round((claims.exp - claims.iat) / 60),
      ];
    },
    returns: [undefined, undefined, 60],
  },
];

const GROUPS = [
  { operation: "groupExists", status: 200 },
  {
    operation: "groupExists",
    about: "without members",
    path: { group: EMPTY_GROUP },
    status: 404,
  },
  {
    operation: "addConnectionToGroup",
    path: { group: EMPTY_GROUP },
    status: 200,
    changes: { groups: { [EMPTY_GROUP]: ["ann1"] } },
  },
  {
    operation: "addUserToGroup",
    path: { group: EMPTY_GROUP },
    status: 200,
    changes: { groups: { [EMPTY_GROUP]: ["ann1", "ann2"] } },
  },
  {
    operation: "addConnectionsToGroups",
    body: { groups: ["red"] },
    status: 200,
    changes: { groups: { red: ["ann1", "ann2", "bob"] } },
  },
  {
    operation: "removeConnectionFromGroup",
    path: { group: "blue" },
    status: 204,
    changes: { groups: { blue: ["ann2"] } },
  },
  {
    operation: "removeUserFromGroup",
    path: { group: "blue" },
    status: 204,
    changes: { groups: { blue: [] } },
  },
  {
    operation: "removeConnectionFromAllGroups",
    status: 204,
    changes: { groups: { red: ["bob"], blue: ["ann2"] } },
  },
  {
    operation: "removeUserFromAllGroups",
    status: 204,
    changes: { groups: { red: ["bob"], blue: [] } },
  },
  {
    operation: "removeConnectionsFromGroups",
    body: { groups: ["red"] },
    status: 200,
    changes: { groups: { red: [] } },
  },
  {
    operation: "listConnectionsInGroup",
    status: 200,
    read: (page, hub) => hub.namesIn(page),
    returns: ["ann1", "bob"],
  },
  {
    operation: "listGroupPresence",
    status: 200,
    read: (page, hub) => hub.namesIn(page),
    returns: ["ann1", "bob"],
  },
];

const HISTORY = [
  {
    operation: "readGroupHistory",
    path: { group: "news" },
    status: 200,
    read: dataOf,
    returns: ["old"],
  },
  {
    operation: "readGroupHistory",
    about: "a stream",
    path: { group: "answers" },
    status: 200,
    read: ({ value }) => value[0].stream.streamId,
    returns: "open",
  },
  {
    operation: "deleteGroupHistory",
    path: { group: "news" },
    status: 204,
    changes: { history: { news: [] } },
  },
  {
    operation: "appendToStream",
    about: "a keepalive",
    path: { group: "answers" },
    body: {},
    status: 200,
    read: ({ expected }) => expected,
    returns: 2,
  },
  {
    operation: "appendToStream",
    path: { group: "answers" },
    body: { from: 2, parts: [{ data: "second" }] },
    status: 200,
    changes: { history: { answers: ["first", "second"] } },
  },
  {
    operation: "cancelStream",
    path: { group: "answers" },
    status: 204,
    changes: { history: { answers: ["first", "Cancelled"] } },
  },
];

const SUBSCRIPTIONS = [
  {
    operation: "listSubscriptions",
    status: 200,
    read: ({ value }) => value.map(({ name }) => name),
    returns: ["jobs", "tuned"],
  },
  {
    operation: "getSubscription",
    path: { subscription: "tuned" },
    status: 200,
    read: (report) => Object.keys(TUNED).map((name) => report[name]),
    returns: Object.values(TUNED),
  },
  {
    operation: "putSubscription",
    about: "the defaults",
    body: { groups: ["orders"] },
    status: 200,
    changes: jobs({ ackWaitSeconds: 30 }),
  },
  {
    operation: "putSubscription",
    about: "without limits, which not every client can remove otherwise",
    path: { subscription: "tuned" },
    body: { ...TUNED, deliveriesPerSecond: undefined, backlogMax: undefined },
    status: 200,
    changes: tuned({ deliveriesPerSecond: null, backlogMax: null }),
  },
  {
    operation: "updateSubscription",
    about: "nothing",
    path: { subscription: "tuned" },
    body: {},
    status: 200,
  },
  {
    operation: "updateSubscription",
    about: "a pause",
    path: { subscription: "tuned" },
    body: { paused: true },
    status: 200,
    changes: tuned({ paused: true }),
  },
  {
    operation: "updateSubscription",
    about: "a backlog of 2 GiB",
    body: { backlogBytesMax: 2 * GIB },
    status: 200,
    changes: jobs({ backlogBytesMax: 2 * GIB }),
  },
  {
    operation: "updateSubscription",
    about: "zero and an empty list",
    path: { subscription: "tuned" },
    body: { delaySeconds: 0, backoffSeconds: [] },
    status: 200,
    changes: tuned({ delaySeconds: 0, backoffSeconds: [] }),
  },
  { operation: "deleteSubscription", status: 204, changes: jobs(null) },
];

const JOBS = [
  {
    operation: "pullMessages",
    status: 200,
    read: dataOf,
    returns: ["waiting"],
    changes: jobs({ waiting: 0, leased: 2 }),
  },
  {
    operation: "settleDelivery",
    body: (hub) => ({ delivery: hub.lease, outcome: "complete" }),
    status: 204,
    changes: jobs({ leased: 0, completed: 1 }),
  },
  {
    operation: "listSubscriptionMessages",
    query: { state: "dead" },
    status: 200,
    read: dataOf,
    returns: ["dead"],
  },
  {
    operation: "replayDeadLetters",
    body: {},
    status: 200,
    read: ({ replayed }) => replayed,
    returns: 1,
    changes: jobs({ waiting: 2, dead: 0 }),
  },
  {
    operation: "replayDeadLetters",
    about: "an empty list of keys",
    body: { keys: [] },
    status: 200,
  },
  {
    operation: "purgeMessages",
    query: { state: "dead" },
    body: {},
    status: 200,
    read: ({ purged }) => purged,
    returns: 1,
    changes: jobs({ dead: 0 }),
  },
];

const OTHERS = [
  { operation: "getServiceStatus", status: 200 },
  { operation: "getHealth", status: 200 },
  {
    operation: "fenceProducer",
    status: 200,
    read: ({ producer }) => producer.split("@")[0],
    returns: "billing",
    changes: { isFenced: true },
  },
  { operation: "removeProducer", status: 204, changes: { isFenced: true } },
  {
    operation: "getDeliveryAudit",
    status: 200,
    read: ({ balanced }) => balanced,
    returns: true,
  },
  {
    operation: "emptyHub",
    status: 204,
    changes: {
      ...ALL_CLOSED,
      history: { news: [], answers: [] },
      subscriptions: { jobs: null, tuned: null },
    },
  },
];

export const CALLS = [
  ...SENDS,
  ...CONNECTIONS,
  ...GROUPS,
  ...HISTORY,
  ...SUBSCRIPTIONS,
  ...JOBS,
  ...OTHERS,
];
