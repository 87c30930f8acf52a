/**
 * The two encodings. Each has `subprotocol`, the `opcode` of its messages, `encode(frame, direction)` and
 * `decode(payload, direction)`. A direction is `"up"`, to the gateway, or `"down"`. A frame always has the form of JSON.
 */
import * as protobuf from "./protobuf.js";
import { OPCODES } from "./websocket.js";

// The parts of protocol/proto/webpubsub.proto that the specification for clients uses.
const GROUP = ["group", "string"];
const ACK_ID = ["ackId", "number"];
const SEQUENCE_ID = ["sequenceId", "number"];
const DATA = ["data", { 1: ["text", "string"] }];
/** No gateway has this field. The kit sends it, because a client must skip what it does not know. */
const FUTURE = { 2000: ["future", {}] };
const REWIND_RESULT = {
  1001: ["position", "string"],
  1002: ["rewound", "number"],
  1003: ["complete", "bool"],
};
const UP = {
  1: ["sendToGroup", { 1: GROUP, 2: ACK_ID, 3: DATA, 4: ["noEcho", "bool"] }],
  6: ["joinGroup", { 1: GROUP, 2: ACK_ID, 1001: ["rewind", "string"] }],
  7: ["leaveGroup", { 1: GROUP, 2: ACK_ID }],
  8: ["sequenceAck", { 1: SEQUENCE_ID }],
  9: ["ping", {}],
  1001: ["transaction", { 1: ACK_ID }],
};
const ACK = {
  1: ACK_ID,
  2: ["success", "bool"],
  3: ["error", { 1: ["name", "string"], 2: ["message", "string"] }],
  ...REWIND_RESULT,
  1004: ["rewoundAfter", "number"],
};
const MESSAGE = {
  1: ["from", "string"],
  2: GROUP,
  3: DATA,
  4: SEQUENCE_ID,
  6: ["stream", { 1: ["streamId", "string"] }],
  1001: ["revision", "number"],
  1003: ["part", "number"],
  ...FUTURE,
};
const CONNECTED = {
  1: ["connectionId", "string"],
  2: ["userId", "string"],
  3: ["reconnectionToken", "string"],
  ...REWIND_RESULT,
  1005: ["groups", "string", "repeated"],
  1006: ["messageBytesMax", "number"],
};
const RENEWED = {
  1: ["groups", "string", "repeated"],
  2: ["removals", "number"],
  3: ["interrupted", "string", "repeated"],
  4: ["named", "string", "repeated"],
};
const NOTICE = {
  1: ["groups", "string", "repeated"],
  2: ["revision", "number"],
};
const RANGE = { 1: ["first", "number"], 2: ["last", "number"] };
const ENDED = {
  1: ["knownFrom", "number"],
  2: ["executed", RANGE, "repeated"],
};
const SYSTEM = {
  1: ["connected", CONNECTED],
  2: ["disconnected", { 2: ["message", "string"] }],
  1002: ["renewed", RENEWED],
  1003: ["ended", ENDED],
  1004: ["removed", NOTICE],
  1005: ["added", NOTICE],
  ...FUTURE,
};
const DOWN = {
  1: ["ack", ACK],
  2: ["message", MESSAGE],
  3: ["system", SYSTEM],
  4: ["pong", {}],
  ...FUTURE,
};
const SCHEMAS = { up: UP, down: DOWN };

export const CODECS = {
  json: {
    subprotocol: "json.reliable.webpubsub.azure.v1",
    opcode: OPCODES.text,
    encode: (frame) => Buffer.from(JSON.stringify(frame)),
    decode: (payload) => JSON.parse(payload),
  },
  protobuf: {
    subprotocol: "protobuf.reliable.webpubsub.azure.v1",
    opcode: OPCODES.binary,
    encode: encodeProtobuf,
    decode: decodeProtobuf,
  },
};

function decodeProtobuf(payload, direction) {
  const [type, fields] = choiceOf(protobuf.decode(SCHEMAS[direction], payload));
  if (type === "ack") return { type, success: false, ...fields };
  if (fields.data) return { type, ...fields, data: fields.data.text };
  if (type !== "system") return { type, ...fields };

  const [event, details] = choiceOf(fields);
  if (event === "ended") {
    details.executed = details.executed.map(({ first, last }) => [
      first ?? 0,
      last ?? 0,
    ]);
  }
  return { type, event, ...details };
}

/** Returns the name and the value of a `oneof`. */
function choiceOf(message) {
  return Object.entries(message)[0] ?? ["unknown", {}];
}

function encodeProtobuf({ type, ...fields }, direction) {
  if (fields.data !== undefined) fields.data = { text: fields.data };
  if (fields.executed) {
    fields.executed = fields.executed.map(([first, last]) => ({ first, last }));
  }
  const body = type === "system" ? { [fields.event]: fields } : fields;
  return protobuf.encode(SCHEMAS[direction], { [type]: body });
}
