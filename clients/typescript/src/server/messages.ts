/** The requests that publish or send messages. */
import { checkOptions } from "../base/arguments.js";
import { MESSAGE_ID_KEY, toPublish } from "../translator.js";
import type { Metadata, Publish } from "../wire/frames.js";
import { type Payload, toBytes } from "../wire/payload.js";
import { checkMetadata, validate } from "../wire/validation.js";
import type { Message, PublishOptions, TransactionOptions } from "./options.js";
import { type Call, identityOf, segment } from "./rest.js";

const CONTENT_TYPES = {
  text: "text/plain; charset=utf-8",
  json: "application/json",
  binary: "application/octet-stream",
};

/** `:send` tells whether a message is a duplicate. A transaction does not. */
export function publishCall(
  group: string,
  data: Payload,
  options: PublishOptions,
): Call {
  const { id, metadata, ttlSeconds, excluded } = options;
  if (data?.protobuf === undefined || excluded !== undefined) {
    return sendCall(`groups/${segment(group)}/:send`, data, options);
  }
  if (id !== undefined) {
    throw new TypeError("{ protobuf } can have an id only in a transaction");
  }
  return transactionCall([{ group, data, metadata, ttlSeconds }], {});
}

/** `path` is that of a `:send`, and so names the receivers. */
export function sendCall(
  path: string,
  payload: Payload,
  options: PublishOptions,
): Call {
  // The checks of a publish apply, and none of them depends on the group.
  const publish = toPublish("", payload, options);
  validate({ type: "sendToGroup", ...publish });
  const { dataType, data, metadata, ttlSeconds } = publish;
  if (dataType === "protobuf") {
    throw new TypeError(
      "{ protobuf } can go only to a whole group, without excluded; use { binary }",
    );
  }
  let body = data as Call["body"];
  if (dataType === "json") body = JSON.stringify(data);
  if (dataType === "binary") body = toBytes(data) as Call["body"];
  return {
    method: "POST",
    path,
    query: { messageTtlSeconds: ttlSeconds, excluded: options.excluded },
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
  const body = JSON.stringify({ messages: messages.map(encode) });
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

function encode(message: Message): Publish {
  checkOptions(message, ["group", "data", "id", "metadata", "ttlSeconds"]);
  const { group, data, ...options } = message;
  const publish = toPublish(group, data, options);
  validate({ type: "sendToGroup", ...publish });
  return publish;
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
