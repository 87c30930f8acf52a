/**
 * The command `oncewire subscription`, and a worker whose test decides each outcome. The browser's tests use them too.
 */
import assert from "node:assert/strict";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { binary } from "../../tools/js/processes.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { run } from "./programs.js";

/** Runs `oncewire subscription` against `gateway.endpoint`, and returns its output. */
export async function subscriptionCommand({ endpoint }, ...args) {
  const env = {
    ONCEWIRE_CONNECT: `Endpoint=${endpoint};AccessKey=${ACCESS_KEY};`,
  };
  return (await run(binary("oncewire"), ["subscription", ...args], { env }))
    .stdout;
}

/** Creates a subscription of the messages that the hub's log retains for `group`, and waits until they are copied into pages. */
export async function createWithPages(gateway, name, group) {
  await subscriptionCommand(
    gateway,
    "create",
    name,
    "--group",
    group,
    "--from",
    "first",
  );
  await until(
    "the pages",
    async () =>
      JSON.parse(await subscriptionCommand(gateway, "show", name, "--json"))
        .waiting,
  );
}

export class Worker {
  #settled = 0;
  #lastAckId = 0;

  static async connect(
    t,
    gateway,
    subscription,
    { credit = 1, key, name } = {},
  ) {
    const { url } = await serviceOf(gateway, { key }).getClientAccessToken({
      roles: ["oncewire.subscribe"],
    });
    const worker = Object.assign(new Worker(), {
      subscription,
      client: await JsonClient.connect(t, url),
    });
    await worker.#request({ type: "subscribe", credit, worker: name });
    return worker;
  }

  /** Waits for the next delivery, settles it, and returns its message. */
  async settleNext(outcome, options) {
    const message = await until(
      "a delivery",
      () =>
        this.client.of("message").filter(({ delivery }) => delivery)[
          this.#settled
        ],
    );
    this.#settled++;
    await this.#request({
      type: "settle",
      delivery: message.delivery.id,
      outcome,
      ...options,
    });
    return message;
  }

  async #request(request) {
    const ackId = ++this.#lastAckId;
    this.client.send({ ...request, subscription: this.subscription, ackId });
    const ack = await this.client.ack(ackId);
    assert.ok(ack.success, JSON.stringify(ack));
  }
}
