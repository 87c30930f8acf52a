/** The requests that publish or send messages. */
import { checkOptions } from "../base/arguments.js";
import { MESSAGE_ID_KEY, toPublish } from "../translator.js";
import { dataOf } from "../wire/data.js";
import type { Metadata, Publish } from "../wire/frames.js";
import { contentToJson } from "../wire/json.js";
import { type Payload, toBytes } from "../wire/payload.js";
import { check, checkMetadata, isText, validate } from "../wire/validation.js";
import type {
  GroupPublishOptions,
  Message,
  MessageOptions,
  TransactionOptions,
} from "./options.js";
import { type Call, identityOf, segment } from "./rest.js";

const CONTENT_TYPES = {
  text: "text/plain; charset=utf-8",
  json: "application/json",
  binary: "application/octet-stream",
};

const TARGETS = ["group", "user", "connection", "all"] as const;

/** Who gets a message. It has one property. */
type Target = Pick<Message, (typeof TARGETS)[number]>;

/** A checked copy of a message, which the application may change later. */
type Copy = Omit<Publish, "group">;

/** A message of a transaction or a batch. */
export interface Entry {
  target: Target;
  copy: Copy;
  /** The message as an element of a `:transaction`. */
  json: string;
}

/** `:send` tells whether a message is a duplicate. A transaction does not. */
export function publishCall(
  group: string,
  data: Payload,
  options: GroupPublishOptions,
): Call {
  const { id, metadata, ttlSeconds, excluded, latest = false } = options;
  if (typeof latest !== "boolean") {
    throw new TypeError("latest must be a boolean");
  }
  if (latest && id !== undefined) {
    throw new TypeError(
      "a publish with latest may be dropped, so it can't have an id",
    );
  }
  if (data?.protobuf === undefined || excluded !== undefined || latest) {
    return sendCall({ group }, data, options);
  }
  if (id !== undefined) {
    throw new TypeError("{ protobuf } can have an id only in a transaction");
  }
  return transactionCall([{ group, data, metadata, ttlSeconds }], {});
}

export function sendCall(
  target: Target,
  payload: Payload,
  options: GroupPublishOptions,
): Call {
  return plainCall(target, copyOf(payload, options), options);
}

/** Throws a `TypeError` for a message that only a transaction can carry. */
function plainCall(
  target: Target,
  copy: Copy,
  options: GroupPublishOptions,
): Call {
  const { dataType, data, metadata, ttlSeconds } = copy;
  if (dataType === "protobuf") {
    throw new TypeError(
      "{ protobuf } can go only to a whole group, without excluded or latest; use { binary }",
    );
  }
  let body = data as Call["body"];
  if (dataType === "json") body = dataOf(copy).json;
  if (dataType === "binary") body = toBytes(data) as Call["body"];
  return {
    method: "POST",
    path: sendPath(target),
    query: {
      messageTtlSeconds: ttlSeconds,
      excluded: options.excluded,
      latest: options.latest ? "true" : undefined,
    },
    headers: {
      "content-type": CONTENT_TYPES[dataType!],
      ...headersOf(metadata),
    },
    body,
  };
}

export function transactionCall(
  messages: readonly Message[],
  { requestId, firstSent }: TransactionOptions,
): Call {
  if (!Array.isArray(messages)) {
    throw new TypeError("a transaction takes an array of { group, data }");
  }
  const body = `{"messages":${arrayOf(messages.map(entryOf))}}`;
  const call = { method: "POST", path: ":transaction", body };
  if (requestId === undefined && firstSent === undefined) return call;
  if (typeof requestId !== "string" || !/^[!-~]{1,256}$/.test(requestId)) {
    throw new TypeError(
      "requestId must have 1 to 256 visible ASCII characters",
    );
  }
  if (!firstSent?.getTime?.()) {
    throw new TypeError("requestId needs the Date firstSent");
  }
  return { ...call, identity: identityOf(requestId, firstSent) };
}

/** The gateway treats the messages of a batch as separate ones. */
export function batchCall(batch: readonly Entry[]): Call {
  if (batch.length === 1) {
    // Without JSON around it, a message may be larger, and nested more deeply.
    const { target, copy } = batch[0]!;
    try {
      return plainCall(target, copy, {});
    } catch (error) {
      if (!(error instanceof TypeError)) throw error;
    }
  }
  const body = `{"separate":true,"messages":${arrayOf(batch)}}`;
  return { method: "POST", path: ":transaction", body };
}

export function entryOf(message: Message): Entry {
  checkOptions(message, [...TARGETS, "data", "id", "metadata", "ttlSeconds"]);
  const target = targetOf(message);
  const copy = copyOf(message.data, message);
  return { target, copy, json: contentToJson({ ...target, ...copy }) };
}

export function userPath(user: string): string {
  checkUser(user);
  return `users/${segment(user)}`;
}

export function checkUser(user: string): void {
  if (typeof user !== "string" || user === "") {
    throw new TypeError("user must be a string that is not empty");
  }
  // The gateway would refuse the token.
  if ([".", ".."].includes(user) || user.trim() !== user) {
    throw new TypeError(`${JSON.stringify(user)} is not a valid user`);
  }
}

function arrayOf(entries: readonly Entry[]): string {
  return `[${entries.map(({ json }) => json).join()}]`;
}

function targetOf(message: Message): Target {
  const [name, other] = TARGETS.filter((one) => message[one] !== undefined);
  if (name === undefined || other !== undefined) {
    throw new TypeError(
      "a message needs exactly one of group, user, connection and all",
    );
  }
  const value = message[name];
  if (name === "user") checkUser(message.user!);
  if (name === "all") check(value === true, "all must be true");
  else check(isText(value), `${name} must be a well-formed string`);
  return { [name]: value };
}

function sendPath(target: Target): string {
  if ("all" in target) return ":send";
  if ("user" in target) return `${userPath(target.user!)}/:send`;
  if ("group" in target) return `groups/${segment(target.group!)}/:send`;
  return `connections/${segment(target.connection!)}/:send`;
}

function copyOf(payload: Payload, options: MessageOptions): Copy {
  // The checks of a publish apply, and none of them depends on the group.
  const publish = toPublish("", payload, options);
  validate({ type: "sendToGroup", ...publish });
  const { dataType, data, metadata, ttlSeconds } = publish;
  return { dataType, data, metadata, ttlSeconds };
}

function headersOf(metadata: Metadata = {}): Record<string, string> {
  // Invalid headers would fail in `fetch` or at a proxy, with a vaguer error.
  checkMetadata(metadata);
  const headers: Record<string, string> = {};
  for (const [key, value] of Object.entries(metadata)) {
    const isSafe =
      /^[a-z\d_.-]+$/.test(key) &&
      /^[ -~]*$/.test(value) &&
      value === value.trim();
    // The gateway keeps only the text after a header's last comma, except in an
    // id.
    if (!isSafe || (value.includes(",") && key !== MESSAGE_ID_KEY)) {
      throw new TypeError(
        `outside a transaction, the metadata ${key} needs a lowercase key, and a value without commas or outer spaces`,
      );
    }
    headers[`x-webpubsub-metadata-${key}`] = value;
  }
  return headers;
}
