/** Unpacks or installs each package that scripts/package built, and starts it. */
import assert from "node:assert/strict";
import { existsSync, readFileSync } from "node:fs";
import { cp } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { assertImageWorks } from "../support/chroot.js";
import { IMAGE } from "../support/dockerfile.js";
import { Machine } from "../support/machine.js";
import { program, run, temporaryFolder } from "../support/programs.js";
import { makeCertificate } from "../support/proxies.js";

const PACKAGES =
  process.env.ONCEWIRE_PACKAGES_DIR ??
  path.join(
    process.env.CARGO_TARGET_DIR ?? repositoryFile("target"),
    "packages",
  );
assert.ok(
  existsSync(`${PACKAGES}/SHA256SUMS`),
  `there are no packages in ${PACKAGES}: run scripts/package`,
);
assert.equal(process.getuid(), 0, "run this as root");
assert.ok(
  ["debootstrap", "systemd-nspawn", "skopeo"].every(program),
  "install debootstrap, systemd-container and skopeo",
);

const GUIDE = page("docs/operations/deploy.md");
const BACKUPS = page("docs/operations/backups.md");
const KEYS = page("docs/operations/keys.md");
const NAMES = readFileSync(`${PACKAGES}/SHA256SUMS`, "utf8").match(
  /oncewire.*/g,
);

/** A fresh machine that has the packages and a certificate. `follow(...words)` runs the guide's block with these words. */
async function freshMachine(t) {
  const shared = await temporaryFolder(t);
  for (const name of [...NAMES, "SHA256SUMS"])
    await cp(`${PACKAGES}/${name}`, `${shared}/${name}`);
  await makeCertificate(shared, "DNS:chat.example.com");
  const machine = await Machine.boot(t, shared);
  await machine.sh("sha256sum --check SHA256SUMS");
  await machine.sh(
    "echo 127.0.0.1 chat.example.com $(hostname) >> /etc/hosts; cat fullchain.pem >> /etc/ssl/certs/ca-certificates.crt",
  );
  return {
    sh: machine.sh.bind(machine),
    until: machine.until.bind(machine),
    follow: (...words) => machine.sh(GUIDE.block("sh", ...words)),
  };
}

test("the container archive has the Dockerfile's settings, and works", async (t) => {
  const archive = path.join(
    PACKAGES,
    NAMES.find((name) => name.includes("-image-")),
  );
  const [copy, root] = [await temporaryFolder(t), await temporaryFolder(t)];
  for (const format of ["docker-archive", "oci-archive"]) {
    await run("skopeo", [
      "--insecure-policy",
      "copy",
      `${format}:${archive}`,
      `dir:${copy}`,
    ]);
  }
  const blob = ({ digest }) => `${copy}/${digest.split(":")[1]}`;
  const { config, layers } = JSON.parse(readFileSync(`${copy}/manifest.json`));
  assert.deepEqual(JSON.parse(readFileSync(blob(config))).config, IMAGE);
  for (const layer of layers)
    await run("tar", ["-xf", blob(layer), "-C", root]);
  await assertImageWorks(t, root);
});

test("the tarball's static binary runs as a service", async (t) => {
  const { follow } = await freshMachine(t);
  await follow("tar -x");
  assert.match(await follow("enable --now"), /^ready$/m);
});

test("an operator follows the guide with the Debian package", async (t) => {
  const { sh, until, follow } = await freshMachine(t);
  const connect = (key) =>
    `--connect "Endpoint=https://chat.example.com;AccessKey=${key};Version=1.0;"`;
  const currentKey = "$(cat /etc/oncewire/access-key)";
  const list =
    'curl --fail --oauth2-bearer "$(cat /etc/oncewire/admin-key)" http://127.0.0.1:7081/admin/api/connections';
  const sessions = async () =>
    JSON.parse(await sh(list)).rows.map(({ id }) => id);
  const mainPid = () =>
    sh("systemctl show --value --property MainPID oncewire");
  let first;
  const assertSessionLives = async (text) => {
    await sh(`oncewire send lobby ${text} ${connect(currentKey)}`);
    await until(`grep ${text} /tmp/heard`);
    assert.ok((await sessions()).includes(first));
  };

  await t.test("install", async () => {
    await follow("apt-get install");
    await assert.rejects(sh("systemctl is-active oncewire"), /inactive/);
    assert.match(await follow("enable --now"), /^ready$/m);
    assert.match(await sh("man oncewire-serve"), /--public-url/);
    await sh(
      ". /usr/share/bash-completion/completions/oncewire; complete -p oncewire",
    );
  });

  await t.test("the service is confined", async () => {
    const pid = await mainPid();
    assert.equal(await sh(`ps -o user= ${pid}`), "oncewire");
    await assert.rejects(
      sh(`nsenter --target ${pid} --mount touch /etc/oncewire/x`),
      /Read-only file system/,
    );
    await assert.rejects(
      sh("sudo -u nobody cat /etc/oncewire/access-key"),
      /Permission denied/,
    );
  });

  await t.test("nginx with TLS", async () => {
    await follow("nginx.conf");
    await until("curl --fail https://chat.example.com/api/health");
    assert.match(
      await follow("oncewire token --config"),
      /^wss:\/\/chat\.example\.com\//,
    );
    await sh(
      `systemd-run --property StandardOutput=append:/tmp/heard oncewire listen lobby ${connect(currentKey)}`,
    );
    await until(
      `oncewire send lobby hello ${connect(currentKey)} && grep hello /tmp/heard`,
    );
  });

  await t.test("scrape, and see the session", async () => {
    assert.match(await follow("/metrics"), /^oncewire_sockets\S* [1-9]/m);
    assert.match(
      await sh("curl --fail http://127.0.0.1:7081/admin/"),
      /<title>/,
    );
    [first] = await sessions();
    assert.ok(first);
  });

  await t.test("rotate the key", async () => {
    const [oldKey, pid] = [await sh(`echo ${currentKey}`), await mainPid()];
    const step = (words) => sh(KEYS.block("sh", words));
    const [newKey] = (await step("tee /etc/oncewire/secondary-key")).split(
      "\n",
    );
    for (const key of [newKey, oldKey])
      await until(`oncewire send lobby x ${connect(key)}`);
    await step("cp /etc/oncewire/secondary-key");
    await until(`! oncewire send lobby x ${connect(oldKey)}`);
    await assertSessionLives("rotated");
    assert.equal(await mainPid(), pid);
  });

  await t.test("drain and restart", async () => {
    await follow("systemctl restart");
    await assertSessionLives("restarted");
  });

  await t.test("systemd starts a killed gateway again", async () => {
    await sh(`kill -9 ${await mainPid()}`);
    await until("oncewire health");
    await assertSessionLives("killed");
  });

  await t.test("an upgrade restarts it and keeps the keys", async () => {
    const [keys, pid] = [await sh("cat /etc/oncewire/*-key"), await mainPid()];
    await sh("dpkg --install oncewire_*.deb");
    assert.notEqual(await mainPid(), pid);
    assert.equal(await sh("cat /etc/oncewire/*-key"), keys);
    await assertSessionLives("upgraded");
  });

  await t.test("back up and restore", async () => {
    await sh(BACKUPS.block("sh", "sudo", "log backup"));
    await sh(BACKUPS.block("sh", "systemctl stop"));
    assert.ok(
      !(await sessions()).includes(first),
      "a restore ends all sessions",
    );
    await sh(`oncewire send lobby restored ${connect(currentKey)}`);
  });

  await t.test(
    "a wrong configuration fails a reload, and does not leave an upgrade half done",
    async () => {
      await sh("echo no_such_key = 1 >> /etc/oncewire/oncewire.toml");
      await assert.rejects(sh("systemctl reload oncewire"));
      await sh("oncewire health; dpkg --install oncewire_*.deb");
    },
  );

  await t.test("a purge stops it and keeps the data", async () => {
    await sh(
      "dpkg --purge oncewire; test -d /var/lib/oncewire/data; test ! -e /etc/oncewire; ! pgrep --euid oncewire",
    );
  });
});
