/**
 * A gateway with the admin API on, and clients to look at. The browser's tests use it too.
 */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import path from "node:path";

import { clientUrl } from "../../tools/js/client.js";
import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { binary } from "../../tools/js/processes.js";
import { NATS_SERVER } from "./container.js";
import { Daemon, defer, temporaryFolder } from "./programs.js";

export const ADMIN_KEY = "admin-tests-admin-key-0123456789abcdef";

/** A group name that tries markup, terminal commands, a new line and reversed text. */
export const HOSTILE =
  '<img src=x onerror="alert(1)">\x1b]0;owned\x07\x9b2J\n\u202e&#?%';

export class AdminGateway {
  /** `key` is the admin key, or null for none. It is in the file `keyFile`. */
  static async start(
    t,
    { toml = "", key = ADMIN_KEY, args = ["--store", "memory"] } = {},
  ) {
    const folder = await temporaryFolder(t);
    const [config, keyFile] = ["oncewire.toml", "admin-key"].map((name) =>
      path.join(folder, name),
    );
    await writeFile(keyFile, key ?? "");
    await writeFile(
      config,
      `access_key = "${ACCESS_KEY}"\n${key ? `admin_key = "{file:${keyFile}}"` : ""}\n${toml}`,
    );
    const listen = ["--listen", "127.0.0.1:0", "--admin-listen", "127.0.0.1:0"];
    const daemon = new Daemon(t, binary("oncewire"), [
      "serve",
      "--config",
      config,
      ...listen,
      ...args,
    ]);
    const [, endpoint] = await daemon.says(/^ready: (\S+)/);
    const [, address] = await daemon.says(
      /listening for health checks.*?(127\.0\.0\.1:\d+)/,
    );
    return Object.assign(new AdminGateway(), {
      t,
      daemon,
      config,
      keyFile,
      endpoint,
      admin: `http://${address}`,
    });
  }

  /** Gateways of these names over one NATS server. */
  static async cluster(t, names, toml = "") {
    const folder = await temporaryFolder(t);
    const config = path.join(folder, "nats.conf");
    await writeFile(
      config,
      `listen: "127.0.0.1:-1"\nmax_payload: 8MB\njetstream { store_dir: "${folder}" }\n`,
    );
    const nats = new Daemon(t, NATS_SERVER, ["-c", config]);
    const [, address] = await nats.says(/client connections on (\S+)/);
    await nats.says(/Server is ready/);
    const shared = `nats_urls = ["nats://${address}"]\nnats_replicas = 1\nallow_unchecked_sync = true\ndrain_seconds = 0\n${toml}`;
    const gateways = [];
    for (const name of names)
      gateways.push(
        await this.start(t, {
          toml: `node_name = "${name}"\n${shared}`,
          args: ["--store", "nats"],
        }),
      );
    return gateways;
  }

  /** `leave` is called before the gateway is stopped. */
  welcome(leave) {
    defer(this.t, leave);
  }

  ask(
    operation,
    { method, json, headers = { authorization: `Bearer ${ADMIN_KEY}` } } = {},
  ) {
    const content = json && { "content-type": "application/json" };
    return fetch(`${this.admin}/admin/api/${operation}`, {
      method,
      headers: { ...content, ...headers },
      body: JSON.stringify(json),
    });
  }

  async get(operation) {
    const response = await this.ask(operation);
    assert.equal(response.status, 200, operation);
    return response.json();
  }

  /** A reliable client that acknowledges nothing, so its outbox fills. */
  async client(userId, groups = [], hub = "chat") {
    const client = await JsonClient.connect(
      this.t,
      await clientUrl(this.endpoint, { hub, userId, groups }),
    );
    return Object.assign(client, {
      id: (await client.connected()).connectionId,
    });
  }
}

let ackId = 0;

/** Publishes so many messages of 5 bytes, and waits for the last ack. */
export async function publish(client, group, count = 1) {
  for (let sent = 0; sent < count; sent++)
    client.send({
      type: "sendToGroup",
      group,
      dataType: "text",
      data: "hello",
      ackId: ++ackId,
    });
  await client.ack(ackId);
}
