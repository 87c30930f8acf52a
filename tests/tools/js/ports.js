/**
 * TCP ports for servers that restart, or whose address must be known before they start.
 */
import { randomInt } from "node:crypto";
import dgram from "node:dgram";
import net from "node:net";

/**
 * Reserves a loopback port until this process ends.
 *
 * A port that the kernel picks can be taken by any other socket while its server is down, so this one is below the
 * kernel's range. A UDP socket with the same number reserves it among the tests in all languages.
 */
export async function freePort() {
  for (;;) {
    // Browsers and `fetch` refuse port 10080.
    const port = randomInt(10_100, 20_000);
    const reservation = dgram.createSocket("udp4").unref();
    const isReserved = await new Promise((resolve) => {
      reservation
        .on("error", () => resolve(false))
        .bind(port, "127.0.0.1", () => resolve(true));
    });
    if (isReserved && !(await isListening(port))) return port;
    reservation.close();
  }
}

function isListening(port) {
  return new Promise((resolve) => {
    const socket = net.connect(port, "127.0.0.1", () =>
      resolve(Boolean(socket.destroy())),
    );
    socket.on("error", () => resolve(false));
  });
}
