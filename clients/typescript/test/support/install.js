import { cp } from "node:fs/promises";
import path from "node:path";
import { fileURLToPath } from "node:url";

const CLIENT = fileURLToPath(new URL("../..", import.meta.url));

/** Copies the client and its dependency into a folder's packages, as an install of its archive does. */
export async function installClient(folder) {
  const copy = (from, to) =>
    cp(path.join(CLIENT, from), path.join(folder, "node_modules", to), {
      recursive: true,
    });
  await copy("package.json", "oncewire-client/package.json");
  await copy("dist", "oncewire-client/dist");
  await copy("node_modules/ws", "ws");
}
