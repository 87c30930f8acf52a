/**
 * nginx, haproxy and Caddy with the samples of deploy/proxies. Only addresses, paths and the user are changed.
 */
import { readFile, writeFile } from "node:fs/promises";

import { repositoryFile } from "../../tools/js/processes.js";
import { statusOf } from "./container.js";
import { Daemon, ownAddress, run, temporaryFolder } from "./programs.js";

// The certificates are made after this process has started, and the official clients take no authority as an option.
process.env.NODE_TLS_REJECT_UNAUTHORIZED = "0";

const KINDS = {
  nginx: {
    sample: "nginx.conf",
    adapt: (
      text,
      at,
      folder,
    ) => `daemon off; master_process off; pid ${folder}/pid; events {}
      http {
        access_log off;
        ${["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((use) => `${use}_temp_path ${folder}/${use};`).join(" ")}
        ${text.replace("listen 443", `listen ${at}`).replace(/\/var\/log\/nginx\/\S+/g, `${folder}/log`)}
      }`,
    args: (file) => ["-e", "stderr", "-c", file],
  },
  haproxy: {
    sample: "haproxy.cfg",
    adapt: (text, at) =>
      text.replace(":443", at).replace(/^ *(user|group) .*/gm, ""),
    args: (file) => ["-n", "200", "-f", file],
  },
  caddy: {
    sample: "Caddyfile",
    adapt: (text, at) =>
      text
        .replace(/^\{/m, "{\nadmin off\nauto_https off")
        .replace(
          "chat.example.com {",
          `https://${at} {\nbind ${at.split(":")[0]}`,
        ),
    args: (file) => ["run", "--adapter", "caddyfile", "--config", file],
  },
};

export const PROXIES = Object.keys(KINDS);

/** All samples, by their path in deploy. `change` makes one serve a single gateway, in the place of those in deploy/proxies. */
export const SAMPLES = [
  ...PROXIES.map((name) => ({ name, path: `proxies/${KINDS[name].sample}` })),
  {
    name: "nginx",
    path: "sets/nginx.conf",
    change: (text) =>
      text
        .replace("ow-1:", "127.0.0.1:")
        .replace(/(ow|games)-\d:7080/g, "127.0.0.2:1 down"),
  },
  {
    name: "haproxy",
    path: "cluster/haproxy.cfg",
    change: (text) =>
      `# client_address_from = "x-forwarded-for"\n${text}`
        .replace("0.0.0.0:7080", ":443")
        .replace("gw-1:", "127.0.0.1:")
        .replace(/^ *(server gw-[23]|maxconn) .*/gm, ""),
  },
];

/** Writes `fullchain.pem`, `privkey.pem` and `combined.pem` for a name such as `DNS:example.com`. */
export async function makeCertificate(folder, name) {
  const script = `cd "$0" && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
    -addext basicConstraints=CA:FALSE -addext "subjectAltName=$1" -keyout privkey.pem -out fullchain.pem && cat fullchain.pem privkey.pem > combined.pem`;
  await run("sh", ["-c", script, folder, name]);
}

export class SampleProxy {
  /** Reads the sample of program `name`, or the one at `path` in deploy. `change` may edit its text. */
  static async create(
    t,
    name,
    change = (text) => text,
    path = `proxies/${KINDS[name].sample}`,
  ) {
    const text = change(
      await readFile(repositoryFile(`deploy/${path}`), "utf8"),
    );
    const address = ownAddress();
    const endpoint = `${text.includes("/etc/ssl/") ? "https" : "http"}://${address}:8443`;
    return Object.assign(new SampleProxy(), {
      t,
      name,
      text,
      address,
      endpoint,
      folder: await temporaryFolder(t),
    });
  }

  /** The lines that its gateways need. The sample's first comment names the last one. */
  get gatewayToml() {
    return `public_urls = ["${this.endpoint}"]\ntrusted_proxies = ["127.0.0.1"]\n${/client_address_from = "\S+"/.exec(this.text)}\n`;
  }

  /** Starts it in front of these gateways. */
  async start(gateways) {
    const { t, name, address, folder } = this;
    await makeCertificate(folder, `IP:${address}`);
    const forEachGateway = (line) =>
      gateways.map((one, index) =>
        line.replace("127.0.0.1", one.address).replace("gw-1", `gw-${index}`),
      );
    const text = this.text
      .replaceAll("/etc/ssl/oncewire", folder)
      .replace(/.*127\.0\.0\.1:7080.*/, (line) =>
        forEachGateway(line).join("\n"),
      );
    await writeFile(
      `${folder}/config`,
      KINDS[name].adapt(text, `${address}:8443`, folder),
    );
    await writeFile(`${folder}/log`, "");
    this.daemon = new Daemon(t, name, KINDS[name].args(`${folder}/config`), {
      env: { XDG_DATA_HOME: folder, XDG_CONFIG_HOME: folder },
    });
    await this.daemon.until(
      "a gateway behind it",
      async () => (await statusOf(`${this.endpoint}/api/health`)) === 200,
    );
  }

  /** Returns the proxy's log. */
  async log() {
    return (
      this.daemon.lines.join("\n") +
      (await readFile(`${this.folder}/log`, "utf8"))
    );
  }
}
