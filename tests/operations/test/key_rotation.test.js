/**
 * The steps of docs/operations/keys.md under load. Nothing is retried, so one refused request fails the test.
 */
import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { once } from "node:events";
import { mkdtemp, rename, symlink, writeFile } from "node:fs/promises";
import http from "node:http";
import path from "node:path";
import { test } from "node:test";

import { clientUrl } from "../../tools/js/client.js";
import { JsonClient, refusal } from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { binary } from "../../tools/js/processes.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { NATS_SERVER } from "../support/container.js";
import { Daemon, defer, temporaryFolder } from "../support/programs.js";

const OLD = "the-old-key-0123456789abcdef-0123456789";
const NEW = "the-new-key-0123456789abcdef-0123456789";
/** How often each kind of work must be done between two changes. */
const ROUNDS = 6;

/** The application: it has one key at a time, and its event handler checks signatures with it. */
async function startApplication(t) {
  const application = { key: OLD };
  const server = http.createServer(({ headers }, response) => {
    const expected = `sha256=${createHmac("sha256", application.key).update(headers["ce-connectionid"]).digest("hex")}`;
    application.signatures = headers["ce-signature"].split(",");
    response
      .writeHead(application.signatures.includes(expected) ? 204 : 401)
      .end();
  });
  server.keepAliveTimeout = 0;
  await once(server.listen(0, "127.0.0.1"), "listening");
  defer(t, () => server.close().closeAllConnections());
  application.toml = `
    [[hubs.chat.event_handlers]]
    url_template = "http://127.0.0.1:${server.address().port}/"
    user_event_pattern = "*"
    system_events = ["connect"]
    abuse_protection = false`;
  return application;
}

async function startGateway(t, args, env) {
  const gateway = new Daemon(
    t,
    binary("oncewire"),
    ["serve", "--listen", "127.0.0.1:0", ...args],
    { env },
  );
  [, gateway.endpoint] = await gateway.says(/^ready: (\S+)/);
  return gateway;
}

/** A token of an application for one URL of the REST API. */
function restToken(aud, key) {
  const parts = [
    { alg: "HS256", typ: "JWT" },
    { aud, exp: Math.floor(Date.now() / 1000) + 3600 },
  ];
  const signed = parts
    .map((part) => Buffer.from(JSON.stringify(part)).toString("base64url"))
    .join(".");
  return `${signed}.${createHmac("sha256", key).update(signed).digest("base64url")}`;
}

/** Rotates from OLD to NEW. `change(gateway, step)` makes one of the three changes to a gateway's files. */
async function rotateUnderLoad(t, application, gateways, change) {
  const [first] = gateways;
  const connect = async (url) => JsonClient.connect(t, await url);
  const member = (group) =>
    connect(clientUrl(first.endpoint, { key: OLD, groups: [group] }));
  const rest = async (gateway, method, target) => {
    const url = gateway.endpoint + target;
    const answer = await fetch(url, {
      method,
      headers: { authorization: `Bearer ${restToken(url, application.key)}` },
    });
    assert.equal(answer.status, 200, url);
    return answer.json();
  };
  const [listener, talker, roamer] = [
    await member("news"),
    await member("listed"),
    await member("listed"),
  ];
  const nextPage = new URL(
    (
      await rest(
        first,
        "GET",
        "/api/hubs/chat/groups/listed/connections?api-version=2024-12-01&maxpagesize=1",
      )
    ).nextLink,
  );
  const service = (gateway, key) =>
    serviceOf(gateway, { key, retryOptions: { maxRetries: 0 } });

  const work = {
    sends: (gateway, n) =>
      service(gateway, application.key)
        .group("news")
        .sendToAll(`${n}`, { contentType: "text/plain" }),
    clients: async (gateway) =>
      (
        await connect(clientUrl(gateway.endpoint, { key: application.key }))
      ).close(),
    async generatedTokens(gateway) {
      const { token } = await rest(
        gateway,
        "POST",
        "/api/hubs/chat/:generateToken?api-version=2024-12-01",
      );
      // As behind a load balancer, another gateway gets the token.
      const other = gateways.find((one) => one !== gateway) ?? gateway;
      const headers = { host: new URL(gateway.endpoint).host };
      await (
        await JsonClient.connect(
          t,
          `${other.endpoint}/client/hubs/chat?access_token=${token}`,
          undefined,
          { headers },
        )
      ).close();
    },
    async recoveries(gateway, n) {
      await roamer.lose();
      roamer.url = Object.assign(new URL(roamer.url), {
        port: new URL(gateway.endpoint).port,
      });
      await roamer.recover();
      roamer.send({
        type: "sendToGroup",
        group: "nobody",
        dataType: "text",
        data: "",
        ackId: n,
      });
      assert.ok((await roamer.ack(n)).success);
    },
    pages: async (gateway) =>
      assert.equal(
        (await rest(gateway, "GET", nextPage.pathname + nextPage.search)).value
          .length,
        1,
      ),
    async events(_, n) {
      talker.send({
        type: "event",
        event: "e",
        dataType: "text",
        data: "",
        ackId: n,
      });
      assert.ok((await talker.ack(n)).success);
    },
  };
  const done = Object.fromEntries(Object.keys(work).map((kind) => [kind, 0]));
  let isOver = false;
  const load = Promise.all(
    Object.entries(work).map(async ([kind, one]) => {
      for (; !isOver; done[kind]++)
        await one(gateways[done[kind] % gateways.length], done[kind]);
    }),
  );
  // It also stands for the wait until old tokens have expired: each token is used in the round that made it.
  const someRounds = () => {
    const before = { ...done };
    return until(
      "work of every kind",
      () =>
        isOver ||
        Object.keys(done).every((kind) => done[kind] >= before[kind] + ROUNDS),
    );
  };
  const rotate = async () => {
    await someRounds();
    for (const step of [0, 1, 2]) {
      for (const gateway of gateways) {
        await change(gateway, step);
        gateway.child.kill("SIGHUP");
        await gateway.until(
          "the reload",
          () =>
            gateway.lines.filter((line) =>
              line.includes("configuration reloaded"),
            ).length > step,
        );
        await someRounds();
      }
      application.key = NEW;
      await someRounds();
    }
  };
  await Promise.race([load, rotate()]).finally(() => (isOver = true));
  await load;

  const received = (await listener.received("message", done.sends)).map(
    ({ data }) => Number(data),
  );
  assert.deepEqual(received, [...Array(done.sends).keys()]);
  assert.equal(
    new Set(application.signatures).size,
    1,
    "the old key signs no event",
  );
  for (const gateway of gateways) {
    assert.equal(
      (await refusal(await clientUrl(gateway.endpoint, { key: OLD }))).status,
      401,
    );
    await assert.rejects(service(gateway, OLD).sendToAll({}), {
      statusCode: 401,
    });
    assert.deepEqual(
      gateway.lines.filter((line) =>
        [OLD, NEW].some((word) => line.includes(word)),
      ),
      [],
    );
  }
  t.diagnostic(`0 failed of ${JSON.stringify(done)}`);
}

test("one gateway rotates its key by the three documented files", async (t) => {
  const [folder, application] = [
    await temporaryFolder(t),
    await startApplication(t),
  ];
  const file = path.join(folder, "oncewire.toml");
  const write = async (keys) => {
    await writeFile(
      `${file}.new`,
      keys.replaceAll("/etc/oncewire", folder) + application.toml,
    );
    await rename(`${file}.new`, file);
  };
  await writeFile(path.join(folder, "old-key"), `${OLD}\n`);
  await writeFile(path.join(folder, "new-key"), `${NEW}\n`);
  await write('access_key = "{file:/etc/oncewire/old-key}"');
  const gateway = await startGateway(t, [
    "--config",
    file,
    "--data-dir",
    path.join(folder, "data"),
  ]);
  await rotateUnderLoad(t, application, [gateway], (_, step) =>
    write(page("docs/operations/keys.md").blocks[step].text),
  );
});

/** Replaces both keys as the kubelet does: it writes a new directory, and points the link `..data` at it. */
async function mountSecret(folder, [primary, secondary]) {
  const version = await mkdtemp(path.join(folder, "..version"));
  await writeFile(path.join(version, "primary"), primary);
  await writeFile(path.join(version, "secondary"), secondary);
  await symlink(version, path.join(folder, "..data_tmp"));
  await rename(path.join(folder, "..data_tmp"), path.join(folder, "..data"));
}

test("a cluster rotates its key from a Kubernetes Secret, one gateway after the other", async (t) => {
  const application = await startApplication(t);
  const natsFolder = await temporaryFolder(t);
  await writeFile(
    path.join(natsFolder, "nats.conf"),
    `listen: "127.0.0.1:-1"\nmax_payload: 8MB\njetstream { store_dir: "${natsFolder}" }`,
  );
  const nats = new Daemon(t, NATS_SERVER, [
    "-c",
    path.join(natsFolder, "nats.conf"),
  ]);
  const [, address] = await nats.says(/client connections on (\S+)/);
  await nats.says(/Server is ready/);
  const gateways = [];
  for (const name of ["a", "b"]) {
    const folder = await temporaryFolder(t);
    await mountSecret(folder, [OLD, OLD]);
    for (const key of ["primary", "secondary"])
      await symlink(`..data/${key}`, path.join(folder, key));
    await writeFile(
      path.join(folder, "oncewire.toml"),
      `
      store = "nats"
      node_name = "${name}"
      nats_urls = ["nats://${address}"]
      nats_replicas = 1
      allow_unchecked_sync = true
      hub_log_bytes_max = 67108864
      drain_seconds = 0
      ${application.toml}`,
    );
    const env = {
      ONCEWIRE_ACCESS_KEY: `{file:${folder}/primary}`,
      ONCEWIRE_SECONDARY_KEY: `{file:${folder}/secondary}`,
    };
    gateways.push(
      Object.assign(
        await startGateway(
          t,
          ["--config", path.join(folder, "oncewire.toml")],
          env,
        ),
        { folder },
      ),
    );
  }
  const steps = [
    [OLD, NEW],
    [NEW, OLD],
    [NEW, NEW],
  ];
  await rotateUnderLoad(t, application, gateways, ({ folder }, step) =>
    mountSecret(folder, steps[step]),
  );
});
