/**
 * Checks requests before they are stored. The gateway answers a malformed frame
 * by ending the session, which would also cost the other requests and the
 * unprocessed messages. The limits are those of
 * `protocol/common/src/wire/limits.rs`.
 */
import { RefusedError } from "../base/errors.js";
import { toUtf8 } from "../base/host.js";
import type {
  Content,
  Metadata,
  Publish,
  Settlement,
  Upstream,
} from "./frames.js";
import { toBytes } from "./payload.js";
import { isAny } from "./protobuf.js";

const GROUP_LENGTH_MAX = 1_024;
const ID_BYTES_MAX = 1_024;
const TTL_SECONDS_MAX = 300;
const RELEASE_SECONDS_MAX = 43_200;
const METADATA_BYTES_MAX = 8_192;
/** The frame around the data is one level more. */
const JSON_DEPTH_MAX = 63;
const UINT32_MAX = 2 ** 32 - 1;

const NAME = /^[A-Za-z][\w.-]{0,127}$/;
/** As Unicode defines it. Not every Hermes has `\P{White_Space}`. */
const NOT_WHITE_SPACE = /[^\s\x85]|\ufeff/;
const METADATA_KEY = /^[\w!#$%&'*+.^`|~-]{1,256}$/;
const METADATA_VALUE = /^[\0-\x7f]{0,1024}$/;

export function check(isValid: unknown, rule: string): asserts isValid {
  if (!isValid) throw new RefusedError("BadRequest", rule);
}

/**
 * Throws a `RefusedError` with the code `BadRequest` if the gateway could not
 * decode the frame.
 */
export function validate(frame: Upstream): void {
  switch (frame.type) {
    case "sendToGroup":
      checkPublish(frame);
      if (!frame.stream) return checkPayload(frame);
      checkId(frame.stream.streamId);
      return checkInteger(
        "idleTimeoutMs",
        frame.stream.idleTimeoutMs,
        UINT32_MAX,
      );
    case "joinGroup":
    case "leaveGroup":
      checkGroup(frame.group);
      checkMetadata(frame.metadata, { isOfMember: true });
      return checkOptionalText("rewind", frame.rewind);
    case "event":
    case "invoke":
      if (frame.type === "invoke") checkId(frame.invocationId);
      checkName(frame.event);
      checkMetadata(frame.metadata);
      return checkPayload(frame);
    case "transaction":
      frame.messages.forEach(checkPublish);
      frame.messages.forEach(checkPayload);
      return frame.settle.forEach(checkSettlement);
    case "streamData":
      return checkPayload(frame);
    case "streamEnd":
      checkOptionalText("message", frame.error?.message);
      return checkOptionalText("userErrorCode", frame.error?.userErrorCode);
    case "subscribe":
      checkName(frame.subscription);
      checkOptionalText("worker", frame.worker);
      return checkInteger("credit", frame.credit, UINT32_MAX);
    case "settle":
      return checkSettlement(frame);
  }
}

function checkPublish({ group, metadata, noEcho, ttlSeconds }: Publish): void {
  checkGroup(group);
  checkMetadata(metadata);
  checkInteger("ttlSeconds", ttlSeconds, TTL_SECONDS_MAX);
  check(
    noEcho === undefined || typeof noEcho === "boolean",
    "noEcho must be a boolean",
  );
}

function checkSettlement({ outcome, delaySeconds }: Settlement): void {
  const max = outcome === "release" ? RELEASE_SECONDS_MAX : UINT32_MAX;
  checkInteger("delaySeconds", delaySeconds, max);
}

export function checkPayload({ dataType, data }: Content): void {
  check(
    dataType,
    "the data must be one of { text }, { json }, { binary } and { protobuf }, without other properties, and JSON must not be null",
  );
  check(
    dataType !== "json" || !isDeeper(data, JSON_DEPTH_MAX),
    `JSON may be nested ${JSON_DEPTH_MAX} levels deep`,
  );
  check(
    dataType !== "protobuf" || isAny(toBytes(data)),
    "{ protobuf } must be an encoded google.protobuf.Any; other messages go in { binary }",
  );
}

function checkGroup(group: string): void {
  const isValid =
    isText(group) &&
    group.length <= GROUP_LENGTH_MAX &&
    NOT_WHITE_SPACE.test(group);
  check(
    isValid,
    `a group's name must not be blank, and may have ${GROUP_LENGTH_MAX} characters`,
  );
}

function checkName(name: string): void {
  check(
    isText(name) && NAME.test(name),
    "a name must be a letter, followed by up to 127 letters, digits and _ . -",
  );
}

function checkId(id: string): void {
  check(
    isText(id) && id !== "" && toUtf8(id).length <= ID_BYTES_MAX,
    `an id must have 1 to ${ID_BYTES_MAX} bytes`,
  );
}

function checkMetadata(
  metadata: Metadata = {},
  { isOfMember = false } = {},
): void {
  let bytes = 0;
  for (const [key, value] of Object.entries(metadata)) {
    check(
      METADATA_KEY.test(key),
      "a metadata key must be a valid HTTP header name of up to 256 characters",
    );
    check(isText(value), "a metadata value must be a string");
    check(
      isOfMember || METADATA_VALUE.test(value),
      "a metadata value or message id must be up to 1024 ASCII characters",
    );
    bytes += key.length + (isOfMember ? toUtf8(value).length : value.length);
  }
  check(
    bytes <= METADATA_BYTES_MAX,
    `metadata may have ${METADATA_BYTES_MAX} bytes`,
  );
}

function checkInteger(
  name: string,
  value: number | undefined,
  max: number,
): void {
  check(
    value === undefined ||
      (Number.isInteger(value) && value >= 0 && value <= max),
    `${name} must be an integer from 0 to ${max}`,
  );
}

function checkOptionalText(name: string, value: string | undefined): void {
  check(value === undefined || isText(value), `${name} must be a string`);
}

/** Half of a surrogate pair has no encoding in UTF-8. */
export function isText(value: unknown): value is string {
  return typeof value === "string" && !/[\ud800-\udfff]/u.test(value);
}

function isDeeper(value: unknown, levels: number): boolean {
  if (typeof value !== "object" || value === null) return false;
  return (
    levels === 0 ||
    Object.values(value).some((child) => isDeeper(child, levels - 1))
  );
}
