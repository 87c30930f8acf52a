/**
 * A fresh Debian with a running systemd, in systemd-nspawn. It has no network but its own loopback. Needs root.
 */
import { existsSync } from "node:fs";
import { rename, rm } from "node:fs/promises";

import { GatewayLog } from "../../tools/js/gateway_log.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep } from "../../tools/js/waiting.js";
import { Daemon, defer, run, temporaryFolder } from "./programs.js";

const DEBIAN = repositoryFile("target/operations/debian");
const PACKAGES =
  "systemd,dbus,nginx,curl,openssl,ca-certificates,sudo,procps,man-db";

/**
 * This works whether or not the host runs systemd. The guest gets a control group below ours and sees no other. Its changes
 * go to an overlay in memory.
 */
const BOOT = `
  set -e
  mount -t tmpfs none /run && mount -t tmpfs none "$0" && mount -t cgroup2 none /sys/fs/cgroup
  cd "$0" && mkdir upper work root /sys/fs/cgroup/$3
  mount -t overlay none -o "lowerdir=$1,upperdir=upper,workdir=work" root
  echo $$ > /sys/fs/cgroup/$3/cgroup.procs
  exec systemd-nspawn --boot --directory root --private-network --register=no --keep-unit --link-journal=no --bind-ro "$2:/mnt"`;
const REMOVE_GROUP =
  'mount -t cgroup2 none /mnt && find "/mnt/$0" -depth -type d -delete';

export class Machine {
  /** Boots it with the folder `shared` at /mnt. The first time, this downloads Debian. */
  static async boot(t, shared) {
    if (!existsSync(DEBIAN)) {
      await rm(`${DEBIAN}.new`, { recursive: true, force: true });
      await run("unshare", [
        "--mount",
        "debootstrap",
        "--variant=minbase",
        `--include=${PACKAGES}`,
        "bookworm",
        `${DEBIAN}.new`,
      ]);
      await rename(`${DEBIAN}.new`, DEBIAN);
    }
    const [folder, group, shell] = [
      await temporaryFolder(t),
      `oncewire-${process.pid}`,
      ["--mount", "--cgroup", "sh", "-c"],
    ];
    defer(t, () => run("unshare", [...shell, REMOVE_GROUP, group]));
    const nspawn = new Daemon(t, "unshare", [
      ...shell,
      BOOT,
      folder,
      DEBIAN,
      shared,
      group,
    ]);
    const machine = new Machine();
    const init = async () =>
      (
        await run(
          "pgrep",
          ["--exact", "--parent", nspawn.child.pid, "systemd"],
          { check: false },
        )
      ).stdout.trim();
    machine.pid = await nspawn.until("its systemd", () =>
      sleep(100).then(init),
    );
    await nspawn.until("its boot", () =>
      sleep(100)
        .then(() => machine.sh("systemctl is-active multi-user.target"))
        .catch(() => false),
    );
    defer(t, async () => {
      const log = new GatewayLog(t);
      log.add(await machine.sh("journalctl --unit oncewire"));
      log.end();
    });
    return machine;
  }

  /** Runs a script as root in /mnt, and returns its output. Fails at its first error. */
  async sh(script) {
    const inside = [
      "--target",
      this.pid,
      "--all",
      "env",
      "-iC",
      "/mnt",
      "PATH=/usr/sbin:/usr/bin",
      "bash",
      "-eo",
      "pipefail",
      "-c",
    ];
    return (await run("nsenter", [...inside, script])).stdout.trim();
  }

  /** Repeats a command until it succeeds. */
  until(command) {
    return this.sh(
      `for _ in {1..600}; do { ${command}; } 2>/dev/null && exit; sleep 0.1; done; journalctl -n 50 >&2; false`,
    );
  }
}
