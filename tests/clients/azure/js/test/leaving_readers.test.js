/**
 * Readers of Server-Sent Events that leave while messages arrive.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { get } from "node:http";
import { test } from "node:test";

import { clientUrl } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { serviceOf } from "../../../../tools/js/service.js";
import { inParallel, until } from "../../../../tools/js/waiting.js";

const READERS = 1000;

test("the session of each reader ends with its connection", async (t) => {
  const gateway = await Gateway.start(t);
  const publisherUrl = await clientUrl(gateway.endpoint, {
    roles: ["webpubsub.sendToGroup"],
  });
  const publisher = await JsonClient.connect(t, publisherUrl);
  const claims = { userId: "reader", groups: ["news"] };
  const { search } = new URL(await clientUrl(gateway.endpoint, claims));
  const url = `${gateway.endpoint}/client/hubs/chat/groups/news/events${search}`;

  await inParallel([...Array(READERS).keys()], 20, async (data) => {
    const [response] = await once(get(url), "response");
    assert.equal(response.statusCode, 200);
    await once(response, "data");
    publisher.send({ type: "sendToGroup", group: "news", data });
    response.destroy();
  });

  const service = serviceOf(gateway);
  const isGone = async () => !(await service.userExists("reader"));
  await until("the sessions of all readers to end", isGone);
});
