/**
 * The guide's recipe for Let's Encrypt, with the real certbot. Pebble, the test server of Let's Encrypt, issues the certificates.
 */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdir, stat, writeFile } from "node:fs/promises";
import { test } from "node:test";
import tls from "node:tls";

import { certificate } from "../../tools/js/certificates.js";
import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { page } from "../../tools/js/pages.js";
import { freePort } from "../../tools/js/ports.js";
import { binary } from "../../tools/js/processes.js";
import {
  Daemon,
  needs,
  ownAddress,
  run,
  temporaryFolder,
} from "../support/programs.js";

const GUIDE = page("docs/operations/tls.md");
const HOST = "chat.example.com";
const PORTS = {
  management: 15000,
  challenge: 5002,
  dns: 8053,
  dnsManagement: 8055,
  gateway: 8443,
};

/** Starts Pebble, and a DNS server that resolves every name to `address`. Returns the URL of Pebble, and the file that makes it trusted. */
async function startPebble(t, folder, address) {
  const dns = new Daemon(t, "pebble-challtestsrv", [
    `-dns01=${address}:${PORTS.dns}`,
    `-management=${address}:${PORTS.dnsManagement}`,
    `-defaultIPv4=${address}`,
    "-defaultIPv6=",
    "-http01=",
    "-https01=",
    "-tlsalpn01=",
  ]);
  await dns.listens(address, PORTS.dnsManagement);

  const own = certificate("pebble", { usage: "serverAuth" });
  const settings = {
    listenAddress: `127.0.0.1:${await freePort()}`,
    managementListenAddress: `${address}:${PORTS.management}`,
    certificate: own.file,
    privateKey: own.keyFile,
    httpPort: PORTS.challenge,
  };
  const file = `${folder}/pebble.json`;
  await writeFile(file, JSON.stringify({ pebble: settings }));
  const pebble = new Daemon(
    t,
    "pebble",
    ["-config", file, "-dnsserver", `${address}:${PORTS.dns}`],
    { env: { PEBBLE_VA_NOSLEEP: "1", PEBBLE_WFE_NONCEREJECT: "0" } },
  );
  await pebble.listens(address, PORTS.management);
  return { url: `https://${settings.listenAddress}/dir`, trust: own.file };
}

/** The serial number of the gateway's certificate. Fails unless the chain leads to `root`, and is for our host. */
async function servedSerial(address, root) {
  const options = { host: address, servername: HOST, ca: root };
  const socket = tls.connect(PORTS.gateway, options);
  await once(socket, "secureConnect");
  const { serialNumber } = socket.getPeerCertificate();
  socket.destroy();
  return serialNumber;
}

test(
  "the gateway serves certbot's certificate, and the renewed one without a restart",
  needs("certbot", "pebble", "pebble-challtestsrv", "curl"),
  async (t) => {
    const folder = await temporaryFolder(t);
    const address = ownAddress();
    const pebble = await startPebble(t, folder, address);
    const { stdout: root } = await run("curl", [
      "--silent",
      "--insecure",
      "--noproxy",
      "*",
      `https://${address}:${PORTS.management}/roots/0`,
    ]);

    const etc = `${folder}/oncewire`;
    await mkdir(etc);
    const local = (text) => text.replaceAll("/etc/oncewire", etc);
    const testOptions = [
      `--server ${pebble.url}`,
      `--http-01-address ${address} --http-01-port ${PORTS.challenge}`,
      `--config-dir ${folder}/config --work-dir ${folder} --logs-dir ${folder}`,
    ].join(" ");
    const shell = (command) =>
      run("sh", ["-ec", `sudo() { "$@" ${testOptions}; }\n${command}`], {
        env: { REQUESTS_CA_BUNDLE: pebble.trust },
      });
    const request = local(GUIDE.block("sh", "certbot"));
    await shell(request.replace("-g oncewire", `-g ${process.getgid()}`));
    const key = await stat(`${etc}/privkey.pem`);
    assert.equal(key.mode & 0o777, 0o640);

    const settings = local(GUIDE.block("toml", "privkey.pem"));
    await writeFile(
      `${etc}/oncewire.toml`,
      settings.replace("0.0.0.0:443", `${address}:${PORTS.gateway}`),
    );
    const gateway = new Daemon(
      t,
      binary("oncewire"),
      ["serve", "--store", "memory", "--config", `${etc}/oncewire.toml`],
      { env: { ONCEWIRE_ACCESS_KEY: ACCESS_KEY } },
    );
    await gateway.says(/^ready: /);
    const first = await servedSerial(address, root);

    // The timer runs `certbot renew`, which has only what the first command saved.
    await shell(
      "sudo certbot renew --force-renewal --no-random-sleep-on-renew",
    );
    await gateway.until("the renewed certificate", async () => {
      const serial = await servedSerial(address, root);
      return serial !== first;
    });
  },
);
