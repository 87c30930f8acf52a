/**
 * Checks that back ends can call a gateway by its names inside a cluster or a Compose project.
 */
import assert from "node:assert/strict";
import dns from "node:dns";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Hub } from "../../../clients/typescript/dist/server.js";
import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { serviceOf } from "../../tools/js/service.js";

const STRANGER = "another-gateway";

/** No call may give up because the machine is slow. */
const retrySeconds = 240;

/**
 * Each of `hosts` must work on port 7080 of `gateway`, a container, and no other name. The client URLs that the
 * gateway makes must be for `publicUrl`.
 */
export async function assertNamesWork(
  t,
  gateway,
  { hosts, publicUrl, scheme = "http" },
) {
  const { lookup } = dns;
  const resolver = t.mock.method(dns, "lookup", (host, ...rest) => {
    const isGateway = [...hosts, STRANGER].includes(host);
    return lookup(isGateway ? gateway.address : host, ...rest);
  });
  const endpointOf = (host) => gateway.local(`${scheme}://${host}:7080`);
  const hubAt = (endpoint) =>
    new Hub("chat", `Endpoint=${endpoint};AccessKey=${ACCESS_KEY}`, {
      retrySeconds,
    });

  for (const endpoint of hosts.map(endpointOf)) {
    const hub = hubAt(endpoint);
    await hub.publish("room", { text: "ours" });
    await serviceOf({ endpoint }).group("room").sendToAll({ from: "Azure" });

    const worker = new OncewireClient({ getUrl: () => hub.clientUrl() });
    await worker.start();
    await worker.close();

    const { token } = await hub.request("POST", ":generateToken");
    const { aud } = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
    assert.equal(aud, `${publicUrl}/client/hubs/chat`);
  }
  await assert.rejects(
    hubAt(endpointOf(STRANGER)).publish("room", { text: "" }),
    { code: "Unauthorized" },
  );
  resolver.mock.restore();
}
