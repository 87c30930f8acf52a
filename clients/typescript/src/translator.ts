/**
 * Translates between frames and the values that the application passes and
 * gets.
 */
import type { Envelope } from "./groups/inbox.js";
import type * as Api from "./options.js";
import { streamIdOf } from "./requests/request.js";
import type {
  Content,
  Metadata,
  Publish,
  Response,
  Upstream,
} from "./wire/frames.js";
import { type Payload, toContent, toPayload } from "./wire/payload.js";
import { check } from "./wire/validation.js";

/** The key of message ids in metadata. */
export const MESSAGE_ID_KEY = "oncewire-message-id";

type MessageContent = Content & { group?: string; fromUserId?: string | null };

export function toPublish(
  group: string,
  data: Payload,
  options: Api.PublishOptions,
): Publish {
  const { id, noEcho, ttlSeconds } = options;
  let { metadata } = options;
  if (id !== undefined) {
    check(id !== "", "a message id must not be empty");
    // Forwarded metadata may have an id in another spelling, which the
    // gateway could use instead.
    const others = Object.entries(metadata ?? {}).filter(
      ([key]) => !isIdKey(key),
    );
    metadata = Object.fromEntries([...others, [MESSAGE_ID_KEY, id]]);
  }
  return { group, ...contentOf(data, metadata), noEcho, ttlSeconds };
}

export function toEnvelope(frame: MessageContent): Envelope {
  const fromUserId = frame.fromUserId ?? undefined;
  return { ...toMessage(frame), fromUserId };
}

/** Describes a request to an application that no longer has its promise. */
export function toRequestInfo(frame: Upstream): Api.RequestSummary {
  const streamId = streamIdOf(frame);
  if (streamId !== undefined) {
    const data = frame.type === "streamData" ? toPayload(frame) : undefined;
    return { type: "stream", id: streamId, data };
  }
  switch (frame.type) {
    case "sendToGroup":
      return { type: "publish", ...toMessage(frame) };
    case "transaction":
      return {
        type: "transaction",
        messages: frame.messages.map((message) => ({
          type: "publish",
          ...toMessage(message),
        })),
      };
    case "event":
      return { type: "event", event: frame.event, ...toMessage(frame) };
    case "invoke":
      return {
        type: "invoke",
        event: frame.event,
        ...toMessage(frame),
        id: frame.invocationId,
      };
    case "joinGroup":
      return { type: "join", group: frame.group };
    case "leaveGroup":
      return { type: "leave", group: frame.group };
    default:
      return {
        type: "settle",
        id: "delivery" in frame ? frame.delivery : undefined,
      };
  }
}

function toMessage(frame: MessageContent): Omit<Envelope, "fromUserId"> {
  const { group, metadata = {} } = frame;
  const idKey = Object.keys(metadata).find(isIdKey);
  const id = idKey === undefined ? undefined : metadata[idKey];
  return { group, data: toPayload(frame), metadata, id };
}

function isIdKey(key: string): boolean {
  return key.toLowerCase() === MESSAGE_ID_KEY;
}

/** Copies the metadata, which the application may change later. */
export function contentOf(
  data: Payload,
  metadata: Metadata | undefined,
): Content {
  return {
    ...toContent(data),
    metadata: metadata ? { ...metadata } : undefined,
  };
}

export function publishResult({
  duplicate = false,
  position,
  dropped,
}: Response): Api.PublishResult {
  if (dropped) return { duplicate, dropped };
  return position === undefined ? { duplicate } : { duplicate, position };
}

export function invokeResult(response: Response): Api.InvokeResult {
  const { metadata = {}, duplicate = false } = response;
  const data = response.data === undefined ? undefined : toPayload(response);
  return { data, metadata, duplicate };
}
