/**
 * The unit, without a running systemd. long/packages.test.js runs it under a real one.
 */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { appendFile, writeFile } from "node:fs/promises";
import { test } from "node:test";

import { binary, repositoryFile } from "../../tools/js/processes.js";
import { Container, statusOf } from "../support/container.js";
import { Daemon, needs, run, temporaryFolder } from "../support/programs.js";

const sample = (name) =>
  readFileSync(repositoryFile(`deploy/systemd/${name}`), "utf8");
const UNIT = sample("oncewire.service");
const commands = (key) =>
  [...UNIT.matchAll(new RegExp(`^${key}=(.*)`, "gm"))].map(([, line]) =>
    line.split(" "),
  );

/** Node has no Unix datagram sockets. */
const PRINT_DATAGRAMS = `
import socket, sys
listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
listener.bind(sys.argv[1])
print("bound")
while True: print(listener.recv(4096).decode())`;

test(
  "systemd-analyze finds no error in the unit, and an exposure of at most 2.0",
  needs("systemd-analyze"),
  async (t) => {
    const file = `${await temporaryFolder(t)}/oncewire.service`;
    await writeFile(
      file,
      UNIT.replaceAll("/usr/bin/oncewire", binary("oncewire")),
    );
    // An unknown key is only a warning.
    assert.doesNotMatch(
      (await run("systemd-analyze", ["verify", "--man=no", file])).stderr,
      /oncewire\.service/,
    );
    const { stdout } = await run("systemd-analyze", [
      "security",
      "--offline=true",
      "--threshold=20",
      file,
    ]);
    t.diagnostic(/exposure level.*\d/.exec(stdout)[0]);
  },
);

test(
  "the unit's commands start, reload and stop a gateway, which notifies systemd",
  needs("python3"),
  async (t) => {
    const socket = `${await temporaryFolder(t)}/notify`;
    const systemd = new Daemon(t, "python3", ["-uc", PRINT_DATAGRAMS, socket]);
    await systemd.says(/bound/);
    const files = {
      "/etc/oncewire/oncewire.toml": `${sample("oncewire.toml")}drain_seconds = 1\n`,
    };
    for (const name of ["access", "secondary", "admin"])
      files[`/etc/oncewire/${name}-key`] = `${randomUUID()}\n`;
    const [command] = commands("ExecStart");
    const service = await Container.create(t, {
      command,
      files,
      volumes: ["/var/lib/oncewire"],
      env: { NOTIFY_SOCKET: socket },
    });
    const { daemon } = service.start();
    await daemon.until("READY=1", () => systemd.lines.includes("READY=1"));
    assert.equal(await statusOf(`${service.endpoint}/api/health`), 200);

    const reload = async () => {
      for (const words of commands("ExecReload")) {
        const { code, stderr } = await service.exec(
          words.map((word) => word.replace("$MAINPID", daemon.child.pid)),
        );
        assert.equal(code, 0, stderr);
      }
    };
    await reload();
    await daemon.says(/SIGHUP/);
    await appendFile(
      service.local("/etc/oncewire/oncewire.toml"),
      "no_such_key = 1\n",
    );
    await assert.rejects(reload(), /no_such_key/);

    assert.deepEqual(await daemon.stop(), { code: 0, signal: null });
    await systemd.says(/^STOPPING=1$/);
    await systemd.says(/^EXTEND_TIMEOUT_USEC=41000000$/);
  },
);
