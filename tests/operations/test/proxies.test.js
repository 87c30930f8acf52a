/**
 * The proxy samples of docs/deploy, with the real proxies.
 */
import { test } from "node:test";

import { repositoryFile } from "../../sdk/js/support/processes.js";
import { needs, run } from "../support/programs.js";

test("haproxy accepts the cluster's sample", needs("haproxy"), async () => {
  await run("haproxy", ["-c", "-f", repositoryFile("docs/deploy/cluster/haproxy.cfg")]);
});
