/** nginx as it is without settings for WebSockets: it drops the upgrade headers, and buffers requests and responses. */
import { writeFile } from "node:fs/promises";
import path from "node:path";

import { Daemon, temporaryFolder } from "../../operations/support/programs.js";
import { freePort } from "../../tools/js/ports.js";

const TEMPORARY = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];

/** Starts it in front of `gateway` until the end of test `t`. Returns an object with its `endpoint`. */
export async function startNginx(t, gateway, directives = "") {
  const folder = await temporaryFolder(t);
  const address = `127.0.0.1:${await freePort()}`;
  const config = path.join(folder, "nginx.conf");
  await writeFile(
    config,
    `daemon off; master_process off; pid ${folder}/pid; events {}
    http {
      access_log off;
      ${TEMPORARY.map((use) => `${use}_temp_path ${folder}/${use};`).join(" ")}
      server {
        listen ${address};
        location / {
          proxy_pass http://${gateway.address};
          proxy_set_header Host $http_host;
          ${directives}
        }
      }
    }`,
  );
  const nginx = new Daemon(t, "nginx", ["-e", "stderr", "-c", config]);
  const endpoint = `http://${address}`;
  await nginx.until("its start", () => fetch(endpoint).catch(() => undefined));
  return { endpoint };
}
