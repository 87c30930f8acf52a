/**
 * The gateway refuses an invalid request with `BadRequest`. These are the two
 * cases in which it can't, so that the client has to check:
 *
 * - A value would arrive as another one. For example, JSON turns `NaN` into
 *   `null`, and protobuf turns a number into a text, or replaces half of a
 *   surrogate pair.
 * - The frame has no ack id. The gateway would end the session. The limits are
 *   those of `protocol/src/wire/limits.rs`.
 */
import { RefusedError } from "../base/errors.js";
import { toUtf8 } from "../base/host.js";
import { dataOf } from "./data.js";
import type {
  Content,
  Metadata,
  Publish,
  Settlement,
  Upstream,
} from "./frames.js";
import { toBytes } from "./payload.js";
import { isAny } from "./protobuf.js";

const ID_BYTES_MAX = 1_024;
const METADATA_BYTES_MAX = 8_192;
/** The frame around the data is one level more. */
const JSON_DEPTH_MAX = 63;
const UINT32_MAX = 2 ** 32 - 1;

const EVENT_NAME = /^[A-Za-z][\w.-]{0,127}$/;
const METADATA_KEY = /^[\w!#$%&'*+.^`|~-]{1,256}$/;
const METADATA_VALUE = /^[\0-\x7f]{0,1024}$/;

export function check(isValid: unknown, rule: string): asserts isValid {
  if (!isValid) throw new RefusedError("BadRequest", rule);
}

/** Throws a `RefusedError` with the code `BadRequest` in those two cases. */
export function validate(frame: Upstream): void {
  if ("group" in frame) checkText("group", frame.group);
  if ("metadata" in frame) checkMetadataTexts(frame.metadata);
  switch (frame.type) {
    case "sendToGroup":
      checkMessageOptions(frame);
      checkBoolean("latest", frame.latest);
      if (!frame.stream) return checkData(frame);
      // The stream's later frames have this id, and no ack id.
      checkId(frame.stream.streamId);
      return checkInteger("idleTimeoutMs", frame.stream.idleTimeoutMs);
    case "joinGroup":
      return checkText("rewind", frame.rewind);
    case "event":
      checkText("event", frame.event);
      return checkData(frame);
    case "transaction":
      for (const message of frame.messages) {
        validate({ type: "sendToGroup", ...message });
      }
      return frame.settle.forEach(checkSettlement);
    case "subscribe":
      checkText("subscription", frame.subscription);
      checkText("worker", frame.worker);
      return checkInteger("credit", frame.credit);
    case "settle":
      return checkSettlement(frame);
    // The remaining frames have no ack id.
    case "invoke":
      checkId(frame.invocationId);
      checkEventName(frame.event);
      checkMetadata(frame.metadata);
      return checkPayload(frame);
    case "streamData":
      return checkPayload(frame);
    case "streamEnd":
      checkText("message", frame.error?.message);
      return checkText("userErrorCode", frame.error?.userErrorCode);
  }
}

/** Half of a surrogate pair has no encoding in UTF-8. */
export function isText(value: unknown): value is string {
  return typeof value === "string" && !/[\ud800-\udfff]/u.test(value);
}

function checkText(name: string, value: string | undefined): void {
  check(
    value === undefined || isText(value),
    `${name} must be a well-formed string`,
  );
}

function checkInteger(name: string, value = 0): void {
  check(
    Number.isInteger(value) && value >= 0 && value <= UINT32_MAX,
    `${name} must be an unsigned 32-bit integer`,
  );
}

function checkBoolean(name: string, value = false): void {
  check(typeof value === "boolean", `${name} must be a boolean`);
}

function checkMessageOptions({ noEcho, ttlSeconds }: Publish): void {
  checkBoolean("noEcho", noEcho);
  checkInteger("ttlSeconds", ttlSeconds);
}

function checkSettlement({ delaySeconds }: Settlement): void {
  checkInteger("delaySeconds", delaySeconds);
}

function checkMetadataTexts(metadata: Metadata = {}): void {
  for (const value of Object.values(metadata)) {
    check(isText(value), "a metadata value must be a well-formed string");
  }
}

function checkData({ dataType, data }: Content): void {
  // Without data, a message that has metadata would arrive as an empty text.
  check(
    dataType,
    "the data must be one of { text }, { json }, { binary } and { protobuf }, without other properties, and JSON must not be null; bytes must be a Uint8Array",
  );
  // In JSON, the gateway takes any bytes, and some members get them as binary.
  check(
    dataType !== "protobuf" || isAny(toBytes(data)),
    "{ protobuf } must be an encoded google.protobuf.Any; other messages go in { binary }",
  );
}

export function checkPayload(content: Content): void {
  checkData(content);
  check(
    content.dataType !== "json" ||
      depthOf(dataOf(content).json) <= JSON_DEPTH_MAX,
    `JSON may be nested ${JSON_DEPTH_MAX} levels deep`,
  );
}

export function checkMetadata(metadata: Metadata = {}): void {
  let bytes = 0;
  for (const [key, value] of Object.entries(metadata)) {
    check(
      METADATA_KEY.test(key),
      "a metadata key must be a valid HTTP header name of up to 256 ASCII characters",
    );
    check(
      METADATA_VALUE.test(value),
      "a metadata value or message id must be up to 1024 ASCII characters",
    );
    bytes += key.length + value.length;
  }
  check(
    bytes <= METADATA_BYTES_MAX,
    `metadata may have ${METADATA_BYTES_MAX} bytes`,
  );
}

function checkEventName(name: string): void {
  check(
    isText(name) && EVENT_NAME.test(name),
    "an event's name must be a letter, followed by up to 127 letters, digits and _ . -",
  );
}

function checkId(id: string): void {
  check(
    isText(id) && id !== "" && toUtf8(id).length <= ID_BYTES_MAX,
    `an id must have 1 to ${ID_BYTES_MAX} bytes`,
  );
}

/** Returns how deeply the arrays and objects of a JSON text are nested. */
function depthOf(json: string): number {
  let depth = 0;
  let deepest = 0;
  let isInString = false;
  for (let index = 0; index < json.length; index++) {
    const character = json[index];
    if (character === "\\") index++;
    if (character === '"') isInString = !isInString;
    if (isInString) continue;
    if (character === "[" || character === "{") depth++;
    if (character === "]" || character === "}") depth--;
    deepest = Math.max(deepest, depth);
  }
  return deepest;
}
