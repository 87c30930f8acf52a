/** A short-lived socket beside that of the session. */
import { deferred, ignore, within } from "../base/async.js";
import { CLOSE_TO_RESUME, type OpenSocket } from "../wire/socket.js";

export interface VisitOptions {
  timeoutMs: number;
  /** Closes the socket with this code as soon as it opens. */
  closeCode?: number;
  /** Ends the wait early. */
  stopped?: Promise<void>;
}

/**
 * Opens a socket, and waits for its end. Returns an empty object if the socket
 * can't be created, or does not end in time.
 */
export async function visit(
  open: OpenSocket,
  url: string,
  subprotocol: string,
  { timeoutMs, closeCode, stopped }: VisitOptions,
): Promise<{ code?: number; status?: number }> {
  const closed = deferred<object>();
  void stopped?.then(() => closed.resolve({}));
  try {
    const socket = open(url, subprotocol, {
      onOpen: () => closeCode && socket.close(closeCode),
      onMessage: ignore,
      onClose: (code, _, status) => closed.resolve({ code, status }),
    });
    const end = await within(timeoutMs, closed.promise);
    if (!socket.terminate()) socket.close(CLOSE_TO_RESUME);
    return end ?? {};
  } catch {
    return {};
  }
}
