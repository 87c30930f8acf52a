/**
 * A real Prometheus with the files of deploy/monitoring. Each alert gets its real cause, on gateways that run at the
 * same time. Only the targets, the intervals, `for` and the longest wait of a message are changed.
 */
import assert from "node:assert/strict";
import { existsSync, readFileSync, readdirSync } from "node:fs";
import { mkdir, rm, writeFile } from "node:fs/promises";
import http from "node:http";
import { test } from "node:test";

import { certificate } from "../../tools/js/certificates.js";
import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { JsonClient, refusal } from "../../tools/js/json_client.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { serviceOf } from "../../tools/js/service.js";
import { hangTimeoutMs, sleep } from "../../tools/js/waiting.js";
import { NATS_SERVER } from "../support/container.js";
import {
  Daemon,
  defer,
  needs,
  ownAddress,
  run,
  temporaryFolder,
} from "../support/programs.js";
import {
  Worker,
  createWithPages,
  subscriptionCommand,
} from "../support/subscriptions.js";

const sample = (name) =>
  readFileSync(repositoryFile(`deploy/monitoring/${name}`), "utf8");
const LIBFAKETIME = readdirSync("/usr/lib")
  .map((name) => `/usr/lib/${name}/faketime/libfaketime.so.1`)
  .find(existsSync);

/** Waits until `condition()` is truthy, and returns its value. Polls slowly, because each attempt is expensive. */
async function poll(what, condition) {
  const pauseMs = 500;
  for (let waited = 0; waited < hangTimeoutMs(150_000); waited += pauseMs) {
    const value = await condition();
    if (value) return value;
    await sleep(pauseMs);
  }
  assert.fail(`timed out: ${what}`);
}

/** Starts a program that is killed after the test, because most of these can't shut down cleanly. */
function startDoomed(t, [name, ...args], env) {
  const daemon = new Daemon(t, name, args, { env });
  defer(t, () => daemon.stop("SIGKILL"));
  return daemon;
}

/** `inside` is a wrapper command that runs the gateway. */
async function startGateway(t, toml, { inside = [], env } = {}) {
  const [host, config] = [
    ownAddress(),
    `${await temporaryFolder(t)}/oncewire.toml`,
  ];
  const instance = `${host}:31081`;
  await writeFile(
    config,
    `listen = "${host}:31080"\nadmin_listen = "${instance}"\naccess_key = "${ACCESS_KEY}"\n${toml}`,
  );
  const daemon = startDoomed(
    t,
    [...inside, binary("oncewire"), "serve", "--config", config],
    env,
  );
  await daemon.says(/ready:/);
  const endpoint = `http://${host}:31080`;
  const service = () =>
    serviceOf({ endpoint }, { retryOptions: { maxRetries: 0 } });
  const url = async (groups) =>
    (
      await service().getClientAccessToken({
        roles: ["webpubsub.sendToGroup"],
        groups,
      })
    ).url;
  const subscription = (...args) => subscriptionCommand({ endpoint }, ...args);
  return {
    daemon,
    config,
    instance,
    endpoint,
    service,
    url,
    subscription,
    connect: async (groups) => JsonClient.connect(t, await url(groups)),
  };
}

async function startNats(t) {
  const [address, folder] = [`${ownAddress()}:31222`, await temporaryFolder(t)];
  await writeFile(
    `${folder}/nats.conf`,
    `listen: "${address}"\nmax_payload: 8MB\njetstream { store_dir: "${folder}" }`,
  );
  const daemon = startDoomed(t, [NATS_SERVER, "-c", `${folder}/nats.conf`]);
  await daemon.says(/Server is ready/);
  const node = (
    name,
  ) => `store = "nats"\nnode_name = "${name}"\nnats_urls = ["nats://${address}"]\nnats_replicas = 1
    allow_unchecked_sync = true\nhub_log_bytes_max = 268435456`;
  return { daemon, node };
}

/** The settings of an event handler that always answers with this status. */
async function startHandler(t, status) {
  const server = http.createServer((_, response) =>
    response.writeHead(status).end(),
  );
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  defer(t, () => server.close().closeAllConnections());
  return `[[hubs.chat.event_handlers]]\nurl_template = "http://127.0.0.1:${server.address().port}/"
    user_event_pattern = "*"\nabuse_protection = false\ntimeout_seconds = 5`;
}

/** Serves a gateway's metrics with the value 1 instead of 0 in one series, and returns the instance to scrape. */
async function startForger(t, gateway, series) {
  const proxy = http.createServer(async (_, response) => {
    const metrics = await fetch(`http://${gateway.instance}/metrics`);
    response.setHeader("content-type", metrics.headers.get("content-type"));
    response.end(
      (await metrics.text()).replace(`\n${series} 0`, `\n${series} 1`),
    );
  });
  await new Promise((resolve) => proxy.listen(0, "127.0.0.1", resolve));
  defer(t, () => proxy.close().closeAllConnections());
  return `127.0.0.1:${proxy.address().port}`;
}

/** Starts Prometheus, and returns a function that runs a query. */
async function startPrometheus(t, instances) {
  const [address, folder] = [`${ownAddress()}:31090`, await temporaryFolder(t)];
  const config = sample("prometheus.yml").replace(
    '["127.0.0.1:7081"]',
    JSON.stringify(instances),
  );
  await writeFile(`${folder}/prometheus.yml`, config.replaceAll("15s", "2s"));
  await writeFile(
    `${folder}/alerts.yml`,
    sample("alerts.yml")
      .replaceAll(/for: \w+/g, "for: 0s")
      .replace("> 900", "> 20"),
  );
  const args = [
    `--config.file=${folder}/prometheus.yml`,
    `--storage.tsdb.path=${folder}/data`,
    `--web.listen-address=${address}`,
  ];
  await startDoomed(t, ["prometheus", ...args]).says(/Server is ready/);
  return async (query) => {
    const answer = await (
      await fetch(
        `http://${address}/api/v1/query?${new URLSearchParams({ query })}`,
      )
    ).json();
    assert.equal(answer.status, "success", `${query}: ${answer.error}`);
    return answer.data.result;
  };
}

const isNumber = ({ value }) => Number.isFinite(Number(value[1]));

let lastAckId = 0;
const publish = (data, ackId = ++lastAckId) => ({
  type: "sendToGroup",
  group: "g",
  dataType: "text",
  data,
  ackId,
});
const event = () => ({
  type: "event",
  event: "e",
  dataType: "text",
  data: "x",
  ackId: ++lastAckId,
});

/** Sends a request and waits for its ack. */
function ask(client, request) {
  client.send(request);
  return client.ack(request.ackId);
}

/**
 * Each function sets up a gateway and returns it with the causes of its alerts. A cause runs repeatedly from the
 * first scrape until its alert fires. A string in place of a cause is the reason for skipping it.
 */
const TROUBLES = {
  // First, because an isolation takes longest to show.
  async deadNats(t) {
    const nats = await startNats(t);
    const gateway = await startGateway(t, nats.node("a"));
    await nats.daemon.stop("SIGKILL");
    return [gateway, { Isolated() {}, Lagging() {} }];
  },

  async silentHandler(t) {
    const server = http.createServer(() => {});
    await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
    defer(t, () => server.close().closeAllConnections());
    const gateway = await startGateway(
      t,
      `store = "memory"\n[[event_handlers]]\nurl_template = "http://127.0.0.1:${server.address().port}/"
      system_events = ["connect"]\nabuse_protection = false\ntimeout_seconds = 600`,
    );
    const { search } = new URL(await gateway.url(["g"]));
    const url = `${gateway.endpoint}/client/hubs/chat/groups/g/events${search}`;
    const connect = () => http.get(url, { agent: false }).on("error", () => {});
    // As many as the handler gets at once. Clients must keep coming, because the gateway probes the handler with those that wait.
    for (let count = 0; count < 128; count++) connect();
    return [gateway, { ConnectsWaiting: connect }];
  },

  async badClientsAndHandler(t) {
    const gateway = await startGateway(
      t,
      `store = "memory"\noutbox_messages_max = 10\n${await startHandler(t, 500)}`,
    );
    const client = await gateway.connect();
    return [
      gateway,
      {
        HandlersFailing: () => ask(client, event()),
        AckIdsReused: () =>
          client.send(publish("one"), publish("another", lastAckId)),
        async SessionsDropped() {
          await gateway.connect(["g"]);
          client.send(
            ...Array.from({ length: 11 }, () => publish("never acknowledged")),
          );
        },
      },
    ];
  },

  async limits(t) {
    const gateway = await startGateway(
      t,
      'store = "memory"\nsessions_max = 60\nmessage_memory_bytes_max = 4000000',
    );
    const hoarder = await gateway.connect(["g"]);
    for (let more = 0; more < 59; more++) await gateway.connect();
    // Each message is held twice: in its original form and as JSON.
    for (let sent = 0; sent < 34; sent++)
      await ask(hoarder, publish("x".repeat(50_000)));
    const { pid } = gateway.daemon.child;
    await run("prlimit", [
      `--pid=${pid}`,
      `--nofile=${readdirSync(`/proc/${pid}/fd`).length + 10}`,
    ]);
    return [
      gateway,
      {
        MemoryAlmostFull() {},
        DescriptorsAlmostExhausted() {},
        ClientsRefused: async () => refusal(await gateway.url()),
      },
    ];
  },

  async damage(t) {
    const data = await temporaryFolder(t);
    await (await startGateway(t, `data_dir = "${data}"`)).daemon.stop();
    await mkdir(`${data}/hubs/chat`, { recursive: true });
    await writeFile(`${data}/hubs/chat/meta`, "garbage".repeat(1000));
    const gateway = await startGateway(t, `data_dir = "${data}"`);
    gateway.daemon.log.allowError(/a hub can't be started/);
    return [
      gateway,
      {
        HubDamaged() {},
        RestFailing: () =>
          assert.rejects(gateway.service().sendToAll("x"), { statusCode: 503 }),
      },
    ];
  },

  async harmlessDamage(t) {
    const data = await temporaryFolder(t);
    const before = await startGateway(t, `data_dir = "${data}"`);
    await before.connect();
    await before.daemon.stop("SIGKILL");
    const meta = readFileSync(`${data}/hubs/chat/meta`);
    meta[0] ^= 1;
    await writeFile(`${data}/hubs/chat/meta`, meta);
    return [
      await startGateway(t, `data_dir = "${data}"`),
      { DamageFound() {} },
    ];
  },

  async rollback(t) {
    const settings = `data_dir = "${await temporaryFolder(t)}"`;
    const before = await startGateway(t, settings);
    const { connectionId, reconnectionToken } = await (
      await before.connect()
    ).connected();
    await before.daemon.stop("SIGKILL");
    const gateway = await startGateway(t, settings);
    const resume = new URLSearchParams({
      awps_connection_id: connectionId,
      awps_reconnection_token: reconnectionToken,
    });
    const client = await poll("the resume", async () =>
      JsonClient.connect(t, `${await gateway.url()}&${resume}`).catch(() => {}),
    );
    client.send({ type: "sequenceAck", sequenceId: 20 });
    return [gateway, { SessionsRolledBack() {} }];
  },

  // Only a bug unbalances the audit, so a proxy changes the value in a real gateway's metrics.
  async bug(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await gateway.connect();
    return [
      {
        instance: await startForger(
          t,
          gateway,
          'oncewire_audit_imbalance{hub="chat"}',
        ),
      },
      { AuditImbalance() {} },
    ];
  },

  async fullDisk(t) {
    const data = await temporaryFolder(t);
    // The mount is only in the gateway's namespace, so it goes with the process.
    const unshare = [
      process.getuid() === 0 ? "-m" : "-rm",
      "sh",
      "-c",
      'mount -t tmpfs -o size=16m tmpfs "$0" && exec "$@"',
      data,
    ];
    if (
      (await run("unshare", [...unshare, "true"], { check: false })).code !== 0
    ) {
      const why = "this user can't mount a small file system";
      return [
        undefined,
        { DiskAlmostFull: why, StorageFull: why, AppendsFailing: why },
      ];
    }
    const gateway = await startGateway(t, `data_dir = "${data}/data"`, {
      inside: ["unshare", ...unshare],
    });
    const client = await gateway.connect();
    const ballast = `/proc/${gateway.daemon.child.pid}/root${data}/ballast`;
    await assert.rejects(writeFile(ballast, Buffer.alloc(16 << 20)), {
      code: "ENOSPC",
    });
    return [
      gateway,
      {
        DiskAlmostFull() {},
        StorageFull() {},
        AppendsFailing: () => ask(client, publish("x".repeat(1_000_000))),
      },
    ];
  },

  async forgottenSubscription(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await gateway.subscription(
      "create",
      "forgotten",
      "--group",
      "g",
      "--backlog-bytes-max",
      "2097152",
    );
    const client = await gateway.connect();
    // The alerts fire while publishes are still accepted: these fill 85 % of the limit.
    for (let sent = 0; sent < 178; sent++)
      assert.ok((await ask(client, publish("x".repeat(10_000)))).success);
    return [
      { ...gateway, name: "forgotten" },
      {
        SubscriptionBacklogGrowing() {},
        SubscriptionBacklogAlmostFull() {},
        SubscriptionMessagesWaiting() {},
      },
    ];
  },

  async forgottenPause(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await gateway.subscription("create", "paused", "--group", "g", "--paused");
    return [{ ...gateway, name: "paused" }, { SubscriptionPaused() {} }];
  },

  async failedMessages(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await gateway.subscription("create", "failing", "--group", "g");
    const client = await gateway.connect();
    await ask(client, publish("purged"));
    await gateway.subscription("purge", "failing", "--state", "waiting");
    await ask(client, publish("a dead letter"));
    await (
      await Worker.connect(t, gateway, "failing")
    ).settleNext("deadLetter");
    return [
      { ...gateway, name: "failing" },
      { SubscriptionDeadLetters() {}, SubscriptionMessagesSkipped() {} },
    ];
  },

  async deletedPages(t) {
    const data = await temporaryFolder(t);
    const settings = `data_dir = "${data}"\nhubs.chat.log_retention_seconds = 3600`;
    const before = await startGateway(t, settings);
    await ask(await before.connect(), publish("lost"));
    await createWithPages(before, "robbed", "g");
    await before.daemon.stop();
    await rm(`${data}/hubs/chat/pages`, { recursive: true });
    return [
      { ...(await startGateway(t, settings)), name: "robbed" },
      { SubscriptionMessagesLost() {} },
    ];
  },

  // A real stall takes 100,000 failed messages.
  async stall(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await gateway.subscription("create", "stalled", "--group", "g");
    const instance = await startForger(
      t,
      gateway,
      'oncewire_subscription_stalled{hub="chat",subscription="stalled"}',
    );
    return [{ instance, name: "stalled" }, { SubscriptionStalled() {} }];
  },

  async noIssuer(t) {
    const oidc = `[[oidc]]\nissuer = "http://${ownAddress()}:31088"`;
    return [
      await startGateway(t, `store = "memory"\n${oidc}`),
      { IssuerUnreachable() {} },
    ];
  },

  async invalidFile(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    await writeFile(gateway.config, "not TOML");
    return [gateway, { ReloadRefused() {} }];
  },

  // The certificate is valid for two days.
  async forgottenRenewal(t) {
    const { file, keyFile } = certificate("gateway", { usage: "serverAuth" });
    const tls = `tls_listen = "${ownAddress()}:31443"\ntls_cert = "${file}"\ntls_key = "${keyFile}"`;
    return [
      await startGateway(t, `store = "memory"\n${tls}`),
      { CertificateExpiring() {} },
    ];
  },

  async crash(t) {
    const gateway = await startGateway(t, 'store = "memory"');
    return [gateway, { Down: () => gateway.daemon.stop("SIGKILL") }];
  },

  async wrongClockAndDeadPeer(t) {
    const nats = await startNats(t);
    const env = LIBFAKETIME && {
      LD_PRELOAD: LIBFAKETIME,
      FAKETIME: "+4",
      FAKETIME_DONT_FAKE_MONOTONIC: "1",
    };
    const [gateway, peer] = [
      await startGateway(t, nats.node("a"), { env }),
      await startGateway(t, nats.node("b")),
    ];
    await gateway.connect();
    await peer.connect();
    return [
      gateway,
      {
        ClockSkew: env ? () => {} : "not installed: libfaketime",
        NodeGone: () => peer.daemon.stop("SIGKILL"),
      },
    ];
  },

  async stutteringNats(t) {
    const nats = await startNats(t);
    const gateway = await startGateway(t, nats.node("a"));
    const client = await gateway.connect();
    return [
      gateway,
      {
        async AppendsSlow() {
          nats.daemon.child.kill("SIGSTOP");
          await Promise.all([
            ask(client, publish("x")),
            sleep(1000).then(() => nats.daemon.child.kill("SIGCONT")),
          ]);
        },
      },
    ];
  },
};

/** A gateway without trouble, and one round of its load. */
async function startHealthy(t) {
  const gateway = await startGateway(
    t,
    `data_dir = "${await temporaryFolder(t)}"\n${await startHandler(t, 204)}`,
  );
  const client = await gateway.connect(["g"]);
  await gateway.subscription("create", "healthy", "--group", "jobs");
  const worker = await Worker.connect(t, gateway, "healthy");
  return [
    { ...gateway, name: "healthy" },
    async () => {
      await ask(client, { ...publish("job"), group: "jobs" });
      await worker.settleNext("complete");
      client.send(...Array.from({ length: 50 }, () => publish("load")));
      await ask(client, event());
      await gateway.service().sendToAll("load");
      client.send({
        type: "sequenceAck",
        sequenceId: client.of("message").at(-1).sequenceId,
      });
    },
  ];
}

test(
  "Prometheus with the samples",
  needs("prometheus", "promtool", "prlimit", "unshare", NATS_SERVER),
  async (t) => {
    const [healthy, load] = await startHealthy(t);
    const troubles = [];
    for (const start of Object.values(TROUBLES)) troubles.push(await start(t));
    const instances = [
      healthy,
      ...troubles.map(([gateway]) => gateway),
    ].flatMap((gateway) => gateway?.instance ?? []);
    const query = await startPrometheus(t, instances);
    const fired = async ({ instance, name }) => {
      // The alerts of a subscription have its name instead of an instance.
      const firing = (selector) =>
        `max_over_time(ALERTS{alertstate="firing",${selector}}[1h])`;
      const alerts = await query(
        `${firing(`instance="${instance}"`)} or ${firing(`subscription="${name}"`)}`,
      );
      return alerts.map(({ metric }) =>
        metric.alertname.replace("Oncewire", ""),
      );
    };
    await poll("the first scrapes", async () => {
      await load();
      return (
        (await query("max_over_time(up[1h]) == 1")).length === instances.length
      );
    });

    await t.test(
      "each alert fires when its cause occurs",
      { concurrency: true },
      async (t) => {
        const causes = troubles.flatMap(([gateway, causes]) =>
          Object.entries(causes).map((cause) => [...cause, gateway]),
        );
        assert.deepEqual(
          causes.map(([name]) => name).sort(),
          sample("alerts.yml")
            .match(/(?<=alert: Oncewire)\w+/g)
            .sort(),
        );
        await Promise.all(
          causes.map(([name, cause, gateway]) =>
            t.test(name, { skip: typeof cause === "string" && cause }, () =>
              poll(name, async () => {
                await cause();
                return (await fired(gateway)).includes(name);
              }),
            ),
          ),
        );
      },
    );

    await t.test("a healthy gateway fires no alert", async () => {
      const ofThisMachine = [
        "Down",
        "AppendsSlow",
        "Lagging",
        "DiskAlmostFull",
      ];
      assert.deepEqual(
        (await fired(healthy)).filter((name) => !ofThisMachine.includes(name)),
        [],
      );
    });

    await t.test("each query of each panel returns a number", async () => {
      for (const { title, targets } of JSON.parse(
        sample("dashboard.json"),
      ).panels.filter(({ type }) => type !== "row")) {
        for (const { expr, legendFormat } of targets) {
          const filled = expr
            .replaceAll("$instance", ".+")
            .replaceAll("$__rate_interval", "10m");
          const { metric } = await poll(
            `${title}: ${filled}`,
            async () => (await query(filled)).find(isNumber) ?? load(),
          );
          for (const [, label] of legendFormat.matchAll(/{{(\w+)}}/g))
            assert.ok(metric[label], `${title} has no ${label}`);
        }
      }
    });

    await t.test(
      "each metric is documented and follows the naming rules",
      async () => {
        const docs = readFileSync(
          repositoryFile("docs/reference/metrics.md"),
          "utf8",
        );
        for (const { metric } of await query(
          'group by (__name__) ({__name__=~"(oncewire|process)_.*"})',
        )) {
          const name = metric.__name__.replace(/_(bucket|sum|count)$/, "");
          assert.ok(
            new RegExp(`\`${name}[\`{]`).test(docs),
            `${name} is not documented`,
          );
        }
        // promtool reads the older text format, in which a family's name includes its suffix and an info is a gauge.
        const text = await (
          await fetch(`http://${healthy.instance}/metrics`)
        ).text();
        const input = text
          .replaceAll(
            /# HELP (\w+) (.*)\n# TYPE \1 counter/g,
            "# HELP $1_total $2\n# TYPE $1_total counter",
          )
          .replaceAll(
            /# HELP (\w+) (.*)\n# TYPE \1 info/g,
            "# HELP $1_info $2\n# TYPE $1_info gauge",
          );
        await run("promtool", ["check", "metrics"], { input });
      },
    );
  },
);

test(
  "the alerts of subscriptions and certificates fire early, and only then",
  needs("promtool"),
  async () => {
    await run("promtool", [
      "test",
      "rules",
      repositoryFile("deploy/monitoring/alerts.test.yml"),
    ]);
  },
);
