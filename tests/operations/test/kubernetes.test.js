/**
 * The chart and the manifests. A real API server checks them. It has no node, so a pod's command runs as a process.
 */
import assert from "node:assert/strict";
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { readFile, writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep } from "../../tools/js/waiting.js";
import { assertRestores } from "../support/backups.js";
import { GatewayContainer, singleNats } from "../support/container.js";
import { assertNamesWork } from "../support/names.js";
import {
  Daemon,
  defer,
  needs,
  ownAddress,
  run,
  temporaryFolder,
} from "../support/programs.js";

// The API server makes its own certificate.
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";

const CHART = repositoryFile("deploy/helm");
const REQUIRED = [
  "--set",
  "image=oncewire:test,publicUrl=https://chat.example.com",
];
const manifest = (name) =>
  readFile(repositoryFile(`deploy/kubernetes/${name}.yaml`), "utf8");

/** Starts an API server. The function that it returns creates objects in a new namespace, which it may be given, and returns them by kind. */
async function apiServer(t) {
  const [folder, address, token] = [
    await temporaryFolder(t),
    ownAddress(),
    randomUUID(),
  ];
  const etcd = `http://${address}:2379`;
  await writeFile(
    `${folder}/key`,
    generateKeyPairSync("ec", { namedCurve: "P-256" }).privateKey.export({
      type: "sec1",
      format: "pem",
    }),
  );
  await writeFile(`${folder}/tokens`, `${token},test,test,system:masters\n`);
  await new Daemon(t, "etcd", [
    `--data-dir=${folder}/etcd`,
    "--unsafe-no-fsync",
    `--listen-client-urls=${etcd}`,
    `--advertise-client-urls=${etcd}`,
    `--listen-peer-urls=http://${address}:2380`,
  ]).listens(address, 2379);
  const server = new Daemon(t, "kube-apiserver", [
    `--etcd-servers=${etcd}`,
    `--bind-address=${address}`,
    `--advertise-address=${address}`,
    "--endpoint-reconciler-type=none",
    `--cert-dir=${folder}`,
    `--token-auth-file=${folder}/tokens`,
    "--service-cluster-ip-range=10.0.0.0/24",
    "--service-account-issuer=test",
    `--service-account-key-file=${folder}/key`,
    `--service-account-signing-key-file=${folder}/key`,
  ]);
  defer(t, () => server.stop("SIGKILL"));
  const headers = {
    authorization: `Bearer ${token}`,
    "content-type": "application/yaml",
  };
  const ask = (target, options) =>
    fetch(`https://${address}:6443/${target}`, { headers, ...options });
  await server.until("readiness", () =>
    sleep(200)
      .then(() => ask("readyz"))
      .then(
        ({ ok }) => ok,
        () => false,
      ),
  );

  const create = async (target, body) => {
    const answer = await ask(`${target}?fieldValidation=Strict`, {
      method: "POST",
      body,
    });
    const object = await answer.json();
    assert.equal(answer.status, 201, object.message);
    assert.doesNotMatch(
      answer.headers.get("warning") ?? "",
      /PodSecurity|deprecated/,
    );
    return object;
  };
  return async (yaml, name = randomUUID()) => {
    await create(
      "api/v1/namespaces",
      `metadata: { name: "${name}", labels: { pod-security.kubernetes.io/warn: restricted } }`,
    );
    const objects = {};
    for (const text of yaml.split(/^---$/m).slice(1)) {
      const [, version, kind] = /^apiVersion: (.*)\nkind: (.*)/m.exec(text);
      objects[kind] = await create(
        `${version === "v1" ? "api" : "apis"}/${version}/namespaces/${name}/${kind.toLowerCase()}s`,
        text,
      );
    }
    return objects;
  };
}

/** Creates a pod's container with its files. Pods with the same `root` share their volumes. */
function containerOf(t, { containers: [container], volumes }, ConfigMap, root) {
  const secret = {
    "access-key": ACCESS_KEY,
    "secondary-key": randomUUID(),
    "admin-key": randomUUID(),
  };
  const files = {};
  for (const volume of volumes) {
    const { mountPath } = container.volumeMounts.find(
      ({ name }) => name === volume.name,
    );
    if (volume.persistentVolumeClaim) continue;
    for (const [name, text] of Object.entries(
      volume.secret ? secret : ConfigMap.data,
    ))
      files[`${mountPath}/${name}`] = text;
  }
  // What a pod can learn about itself, if it belongs to the Job `monday`.
  const fields = {
    "metadata.labels['job-name']": "monday",
    "metadata.namespace": ConfigMap.metadata.namespace,
  };
  const env = {};
  const expand = (text) =>
    text.replace(/\$\((\w+)\)/g, (whole, name) => env[name] ?? whole);
  for (const { name, value, valueFrom } of container.env)
    env[name] = valueFrom
      ? fields[valueFrom.fieldRef.fieldPath]
      : expand(value);
  const args = container.args.map(expand);
  const mounts = container.volumeMounts.map(({ mountPath }) => mountPath);
  return GatewayContainer.create(t, {
    args,
    env,
    files,
    volumes: mounts,
    root,
  });
}

/** Starts a gateway's pod, and waits until both probes pass. */
async function startPod(t, { StatefulSet, ConfigMap }, root) {
  const { spec } = StatefulSet.spec.template;
  const [container] = spec.containers;
  const pod = (await containerOf(t, spec, ConfigMap, root)).start();
  for (const { httpGet } of [
    container.livenessProbe,
    container.readinessProbe,
  ]) {
    await pod.answers(
      `http://127.0.0.1:${container.ports.find(({ name }) => name === httpGet.port).containerPort}${httpGet.path}`,
    );
  }
  return pod;
}

/** Runs a gateway's pod, and calls it by each name of the Service `service`. */
async function runPod(t, objects, service, scheme) {
  const pod = await startPod(t, objects);
  const qualified = `${service}.${objects.ConfigMap.metadata.namespace}`;
  const hosts = [
    service,
    qualified,
    `${qualified}.svc`,
    `${qualified}.svc.cluster.local`,
  ];
  await assertNamesWork(t, pod, {
    hosts: hosts.filter((host) => URL.canParse(`http://${host}`)),
    publicUrl: "https://chat.example.com",
    scheme,
  });
  await pod.daemon.stop("SIGKILL");
}

/** Installs the chart with `values`, runs its CronJob, and then its Job that restores. */
async function assertJobsWork(t, apply, values) {
  async function install(backups) {
    const input = JSON.stringify({ ...values, backups });
    const args = ["template", "chat", CHART, ...REQUIRED, "--values", "-"];
    // The container replaces this host with its own address.
    args.push("--set", "publicUrl=http://127.0.0.1:7080");
    return apply((await run("helm", args, { input })).stdout);
  }
  const running = await install({ claimName: "kept", schedule: "0 3 * * *" });
  const restoring = await install({ claimName: "kept", restore: "monday" });
  assert.equal(running.CronJob.spec.suspend, false);
  assert.equal(restoring.StatefulSet.spec.replicas, 0);
  assert.equal(restoring.CronJob, undefined);

  const root = await temporaryFolder(t);
  async function runJob({ template: { metadata, spec } }) {
    const { selector } = running.Service.spec;
    const labels = Object.entries(selector);
    assert.ok(labels.some(([name, value]) => metadata.labels[name] !== value));
    const claims = spec.volumes.flatMap(
      ({ persistentVolumeClaim }) => persistentVolumeClaim?.claimName ?? [],
    );
    assert.deepEqual(claims, values.nats ? ["kept"] : ["kept", "data-chat-0"]);
    const job = await containerOf(t, spec, running.ConfigMap, root);
    const { code, stderr } = await job.exec(job.command);
    assert.equal(code, 0, stderr);
  }
  const { containers } = running.StatefulSet.spec.template.spec;
  const mounts = containers[0].volumeMounts.map(({ mountPath }) => mountPath);
  assert.equal(mounts.includes("/backups"), !values.nats);

  const pod = await startPod(t, running, root);
  const gateway = { endpoint: pod.endpoint };
  await assertRestores(gateway, {
    backUp: () => runJob(running.CronJob.spec.jobTemplate.spec),
    async restore() {
      await pod.daemon.stop();
      await runJob(restoring.Job.spec);
      gateway.endpoint = (await startPod(t, running, root)).endpoint;
    },
  });
}

test(
  "the chart passes helm's lint, and says which values are wrong",
  needs("helm"),
  async () => {
    await run("helm", ["lint", "--strict", CHART, ...REQUIRED]);
    for (const [value, advice] of [
      ["image=", /set image/],
      ["publicUrl=", /set publicUrl/],
      ["config=public_urls = []", /set publicUrl/],
      ["replicas=2", /set nats.urls/],
      ["nats.urls={nats://n1:4222}", /set nats.monitorUrls/],
      ["backups.restore=monday", /set backups.claimName/],
    ]) {
      await assert.rejects(
        run("helm", ["template", CHART, ...REQUIRED, "--set", value]),
        advice,
      );
    }
  },
);

test(
  "an API server accepts all objects as restricted, the pods answer to their Service's names, and the Jobs back up and restore",
  needs("helm", "etcd", "kube-apiserver"),
  async (t) => {
    const apply = await apiServer(t);
    const single = await manifest("single");
    await runPod(t, await apply(single), "oncewire");
    await assert.rejects(
      apply(single.replace("livenessProbe", "lifeProbe")),
      /unknown field/,
    );
    await assert.rejects(
      apply(single.replace("drop: [ALL]", "drop: []")),
      /would violate PodSecurity/,
    );
    assert.equal(
      (await apply(await manifest("cluster"))).PodDisruptionBudget.spec
        .maxUnavailable,
      1,
    );

    const { nats } = await singleNats(t);
    await nats.start().daemon.says(/Server is ready/);
    const input = JSON.stringify({
      nats: { urls: [`nats://${nats.address}:4222`], allowUncheckedSync: true },
      drain: { seconds: 100 },
      config: "nats_replicas = 1",
      imagePullSecrets: [{ name: "registry" }],
    });
    const cluster = await apply(
      (
        await run("helm", ["template", CHART, ...REQUIRED, "--values", "-"], {
          input,
        })
      ).stdout,
    );
    assert.equal(
      cluster.StatefulSet.spec.template.spec.terminationGracePeriodSeconds,
      145,
    );
    await runPod(t, cluster, "release-name");

    // A host in a URL can't end with a number, so this Service lacks one name.
    const secured = await run(
      "helm",
      ["template", "chat", CHART, ...REQUIRED, "--namespace=42", "--values=-"],
      {
        input: JSON.stringify({
          config: 'tls_self_signed = true\ntls_listen = "[::]:7080"',
        }),
      },
    );
    await runPod(t, await apply(secured.stdout, "42"), "chat", "https");

    await assertJobsWork(t, apply, {});
    await assertJobsWork(t, apply, {
      nats: { ...JSON.parse(input).nats, prefix: "jobs" },
      drain: { delaySeconds: 0, seconds: 0 },
      config: "nats_replicas = 1",
    });
  },
);

test("a gateway's container has a memory limit", async () => {
  for (const name of ["single", "cluster"])
    assert.match(await manifest(name), /limits:\n +memory: 1Gi\n/);
});

test("the chart annotates only the public Service", needs("helm"), async () => {
  const serviceAnnotations = { "example.com/idle-timeout": "60" };
  const { stdout } = await run(
    "helm",
    ["template", CHART, ...REQUIRED, "--values", "-"],
    { input: JSON.stringify({ serviceAnnotations }) },
  );
  const annotation = '\n  annotations:\n    example.com/idle-timeout: "60"\n';
  const objects = stdout.split("\n---\n");
  const annotated = objects.filter((object) => object.includes(annotation));
  assert.equal(annotated.length, 1);
  assert.match(annotated[0], /^kind: Service$.*port: 7080/ms);
});

test(
  "the chart sets variables and mounts the Secrets for NATS where its configuration expects them",
  needs("helm"),
  async () => {
    const input = JSON.stringify({
      nats: {
        urls: ["tls://[fd00::1]:4222"],
        allowUncheckedSync: true,
        credentialsSecret: "login",
        caSecret: "trust",
        certificateSecret: "client",
      },
      env: [{ name: "HTTPS_PROXY", value: "http://proxy:3128" }],
      envFrom: [{ secretRef: { name: "more" } }],
      extraVolumes: [{ name: "scratch", emptyDir: {} }],
      extraVolumeMounts: [{ name: "scratch", mountPath: "/scratch" }],
    });
    const { stdout } = await run(
      "helm",
      ["template", CHART, ...REQUIRED, "--values", "-"],
      { input },
    );
    for (const [key, secret] of Object.entries({
      credentials: "login",
      tls_ca: "trust",
      tls_cert: "client",
      tls_key: "client",
    })) {
      const folder = path.dirname(
        new RegExp(`nats_${key} = "(.*)"`).exec(stdout)[1],
      );
      const [, volume] = new RegExp(`name: (\\S+), mountPath: ${folder},`).exec(
        stdout,
      );
      assert.match(
        stdout,
        new RegExp(`name: ${volume}\\s+secret: { secretName: "${secret}" }`),
      );
    }
    for (const text of [
      "name: HTTPS_PROXY",
      '"secretRef":{"name":"more"}',
      "emptyDir: {}",
      "mountPath: /scratch",
      "[::]:7081",
    ]) {
      assert.ok(stdout.includes(text), text);
    }
  },
);
