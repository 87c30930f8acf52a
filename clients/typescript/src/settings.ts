/** The client's options, checked and with their defaults. */
import { checkOptions } from "./base/arguments.js";
import { CODECS } from "./link/connection.js";
import type { ClientOptions } from "./options.js";
import { OUTSTANDING_MAX } from "./requests/requests.js";
import { memoryStore } from "./stores/store.js";

export type Settings = ClientOptions &
  Required<Omit<ClientOptions, "watermark">> & {
    /** False for the default store, which no other client can open. */
    isStoreGiven: boolean;
    /** True if `messages()` acknowledges a message only when its loop moves on. */
    acknowledgesLate: boolean;
  };

/** Throws a `TypeError` if an option is invalid. */
export function settingsOf(options: ClientOptions): Settings {
  checkOptions(options, [
    "getUrl",
    "watermark",
    "store",
    "acknowledge",
    "maxOutstanding",
    "protocol",
    "transport",
    "responseTimeoutMs",
  ]);
  const {
    getUrl,
    watermark,
    store = memoryStore(),
    acknowledge = "received",
    maxOutstanding = 100,
    protocol = "json",
    transport = "auto",
    responseTimeoutMs = 5_000,
  } = options;
  expect(typeof getUrl === "function", "getUrl must be a function");
  expect(
    ["received", "processed"].includes(acknowledge),
    'acknowledge must be "received" or "processed"',
  );
  if (watermark) {
    expect(typeof watermark === "function", "watermark must be a function");
    expect(
      acknowledge === "processed",
      'watermark needs acknowledge: "processed"',
    );
  }
  expect(
    Number.isInteger(maxOutstanding) &&
      maxOutstanding >= 1 &&
      maxOutstanding <= OUTSTANDING_MAX,
    `maxOutstanding must be 1 to ${OUTSTANDING_MAX}`,
  );
  expect(
    Object.hasOwn(CODECS, protocol),
    'protocol must be "json" or "protobuf"',
  );
  expect(
    ["auto", "websocket", "http"].includes(transport),
    'transport must be "auto", "websocket" or "http"',
  );
  expect(
    responseTimeoutMs > 0 && responseTimeoutMs < 2 ** 31,
    "responseTimeoutMs must be positive",
  );
  return {
    ...options,
    store,
    isStoreGiven: options.store !== undefined,
    acknowledgesLate: !options.acknowledge && store.isOnDisk === true,
    acknowledge,
    maxOutstanding,
    protocol,
    transport,
    responseTimeoutMs,
  };
}

function expect(isValid: boolean, rule: string): void {
  if (!isValid) throw new TypeError(rule);
}
