/**
 * Starts an unpacked image by chroot: as the image's user, with a read-only root and a writable volume. Needs root.
 */
import assert from "node:assert/strict";
import { chmod, mkdir, writeFile } from "node:fs/promises";

import { ACCESS_KEY } from "../../tools/js/gateway.js";
import { GatewayContainer } from "./container.js";
import { rollingRestart } from "./crowd.js";
import { IMAGE } from "./dockerfile.js";
import { ownAddress } from "./programs.js";

const ENTER = `
  set -e
  mount --bind "$0" "$0" && mount --bind "$0/data" "$0/data"
  mount -t proc none "$0/proc"
  for device in /dev/random /dev/urandom; do touch "$0$device" && mount --bind $device "$0$device"; done
  mount -o remount,bind,ro "$0"
  exec chroot --userspec ${IMAGE.User} "$0" "$@"`;

/** Fails unless the image in `root` passes its health check, looks up names, and keeps sessions over a restart. */
export async function assertImageWorks(t, root) {
  const address = ownAddress();
  await chmod(root, 0o755);
  // An engine provides these.
  for (const folder of ["proc", "dev"]) await mkdir(`${root}/${folder}`);
  await writeFile(`${root}/etc/hosts`, `${address} gateway\n`);
  // A static binary must not load the plugins that a machine names.
  await writeFile(`${root}/etc/nsswitch.conf`, "hosts: plugin\n");
  const enter = (command) => [
    "unshare",
    "--mount",
    "sh",
    "-c",
    ENTER,
    root,
    ...command,
  ];
  const gateway = await GatewayContainer.create(t, {
    address,
    enter,
    env: { ONCEWIRE_ACCESS_KEY: ACCESS_KEY },
  });
  await gateway.start().ready();
  assert.deepEqual(await gateway.health("gateway:7081"), {
    code: 0,
    stdout: "ready\n",
    stderr: "",
  });
  assert.deepEqual(
    gateway.daemon.lines.filter((line) => /\bWARN\b/.test(line)),
    [],
  );
  await rollingRestart(t, gateway, [gateway]);
}
