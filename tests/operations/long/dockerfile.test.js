/**
 * The Dockerfile without a container engine. Its stages stay in target/operations/dockerfile.
 */
import { rm } from "node:fs/promises";
import { test } from "node:test";

import { repositoryFile } from "../../tools/js/processes.js";
import { assertImageWorks } from "../support/chroot.js";
import { build } from "../support/dockerfile.js";

test("the Dockerfile's steps build a working image", async (t) => {
  const folder = repositoryFile("target/operations/dockerfile");
  await rm(folder, { recursive: true, force: true });
  await assertImageWorks(t, await build(t, folder));
});
