/**
 * A real gateway process, started and stopped by a test.
 */
import assert from "node:assert/strict";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";

import { GatewayLog } from "./gateway_log.js";
import { freePort } from "./ports.js";
import { binary, startCommand } from "./processes.js";
import { within } from "./waiting.js";

export const ACCESS_KEY = "sdk-tests-access-key-0123456789abcdef";
export const SECONDARY_ACCESS_KEY = "sdk-tests-secondary-key-0123456789abcdef";

export class Gateway {
  /**
   * Starts a gateway on a free port of loopback, which it keeps over restarts.
   * `toml` is the text of its configuration file, `env` its extra environment; `disk` keeps its log over restarts. With
   * `secured` it does that, too, and serves https alone, with a certificate of its own making. `args` are further
   * flags; they may name another store. `program` is the binary.
   * It is stopped after test `t`, which fails if the gateway ended badly, or if its `log` has a fault.
   */
  static async start(
    t,
    {
      toml = "",
      env = {},
      disk = false,
      secured = false,
      args = [],
      program = binary("oncewire"),
    } = {},
  ) {
    const gateway = new Gateway();
    gateway.folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-sdk-"));
    gateway.accessKey = ACCESS_KEY;
    gateway.toml = toml;
    gateway.env = env;
    gateway.args = args;
    gateway.disk = disk || secured;
    gateway.secured = secured;
    gateway.program = program;
    gateway.port = await freePort();
    gateway.log = new GatewayLog(t, `the gateway at ${gateway.address}`);
    gateway.lines = gateway.log.lines;
    t.after(async () => {
      try {
        await gateway.stop();
      } finally {
        await rm(gateway.folder, { recursive: true, force: true });
        gateway.log.end();
      }
    });
    await gateway.launch();
    return gateway;
  }

  async launch() {
    const config = path.join(this.folder, "oncewire.toml");
    await writeFile(config, this.toml);
    const args = [
      "serve",
      "--access-key",
      this.accessKey,
      "--secondary-key",
      SECONDARY_ACCESS_KEY,
      "--config",
      config,
    ];
    args.push("--print-connection-string", ...this.args);
    const listen = `127.0.0.1:${this.port}`;
    args.push(
      ...(this.secured
        ? ["--tls-self-signed", "--tls-listen", listen]
        : ["--listen", listen]),
    );
    if (!args.includes("--store"))
      args.push(
        ...(this.disk
          ? ["--data-dir", this.dataFolder]
          : ["--store", "memory"]),
      );
    let ready;
    const connectionString = new Promise((resolve) => (ready = resolve));
    const onLine = (stream, line) => {
      this.log.add(line);
      const found = /connection string: (Endpoint=\S+)/.exec(line);
      if (stream === "stdout" && found) ready(found[1]);
      else this.onOutput?.(line);
    };
    this.process = startCommand(this.program, args, { env: this.env, onLine });
    const ended = this.process.ended.then(({ code, signal }) => {
      assert.fail(
        `the gateway ended with ${code ?? signal} before it was ready\n${this.log}`,
      );
    });
    this.connectionString = await within(
      "the gateway's ready line",
      Promise.race([connectionString, ended]),
    );
    const [, endpoint] =
      /^Endpoint=([^;]+);AccessKey=/.exec(this.connectionString) ?? [];
    assert.ok(
      endpoint,
      `the connection string of the Azure shape: ${this.connectionString}`,
    );
    this.endpoint = `${this.secured ? "https" : "http"}://127.0.0.1:${this.port}`;
  }

  get dataFolder() {
    return path.join(this.folder, "data");
  }

  /** The environment in which clients, of JavaScript and Python, trust its certificate. */
  get trust() {
    if (!this.secured) return {};
    const certificate = path.join(
      this.dataFolder,
      "self-signed-certificate.pem",
    );
    return { NODE_EXTRA_CA_CERTS: certificate, SSL_CERT_FILE: certificate };
  }

  /** `host:port`, for use as a proxy target. */
  get address() {
    return `127.0.0.1:${this.port}`;
  }

  /** Ends the gateway gracefully. */
  async stop() {
    if (!this.process) return;
    const { child, ended } = this.process;
    this.process = undefined;
    child.kill("SIGTERM");
    const end = await within("the gateway's end after SIGTERM", ended).catch(
      (error) => {
        child.kill("SIGKILL");
        throw error;
      },
    );
    assert.deepEqual(
      end,
      { code: 0, signal: null },
      `the gateway ended badly\n${this.log}`,
    );
  }

  /** Kills the gateway. */
  async kill() {
    const { child, ended } = this.process;
    this.process = undefined;
    child.kill("SIGKILL");
    await within("the gateway's end after SIGKILL", ended);
  }
}
