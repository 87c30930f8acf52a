/** A gateway with a `Hub`, and with a proxy for further ones. */
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../../tests/tools/js/gateway.js";
import { HttpProxy } from "./http_proxy.js";

const CONFIG = `
[[hubs."chat".history]]
groups = "room.**"
messages_max = 10000
`;

/** No call may give up because the machine is slow. */
const retrySeconds = 240;

/** `hub` reaches the gateway directly, and the result of `behindProxy` through `proxy`. */
export async function setUp(t, options) {
  const gateway = await Gateway.start(t, { toml: CONFIG, ...options });
  const proxy = await HttpProxy.start(t, gateway);
  return {
    gateway,
    proxy,
    hub: new Hub("chat", gateway.connectionString, { retrySeconds }),
    behindProxy: (options) =>
      new Hub("chat", {
        connectionString: proxy.connectionString,
        retrySeconds,
        ...options,
      }),
  };
}

export async function toArray(iterable) {
  const items = [];
  for await (const item of iterable) items.push(item);
  return items;
}

export async function dataIn(hub, group) {
  return (await toArray(hub.historyAfter(group))).map(({ data }) => data);
}
