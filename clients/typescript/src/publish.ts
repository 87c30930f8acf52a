/** Turns a call of `publish` into a request. */
import { checkOptions } from "./base/arguments.js";
import type { PublishOptions } from "./options.js";
import type { SubmitOptions } from "./requests/request.js";
import { toPublish } from "./translator.js";
import type { Upstream } from "./wire/frames.js";
import type { Payload } from "./wire/payload.js";

export const MESSAGE_OPTIONS = [
  "metadata",
  "noEcho",
  "ttlSeconds",
  "state",
] as const;

/** Throws a `TypeError` if options are unknown, or exclude each other. */
export function publishRequest(
  group: string,
  data: Payload,
  options: PublishOptions,
): [Upstream, SubmitOptions] {
  checkOptions(options, ["id", "latest", ...MESSAGE_OPTIONS]);
  const { id, latest = false, state, ttlSeconds } = options;
  if (typeof latest !== "boolean") {
    throw new TypeError("latest must be a boolean");
  }
  if (latest && (id !== undefined || state !== undefined)) {
    throw new TypeError(
      "a publish with latest may be dropped, so it can't have an id or a state",
    );
  }
  const message = toPublish(group, data, options);
  return [
    { type: "sendToGroup", ...message, latest: latest || undefined },
    {
      state,
      latestOf: latest ? group : undefined,
      // A stored state says that the publish will happen.
      ttlSeconds: state === undefined ? ttlSeconds : undefined,
    },
  ];
}
