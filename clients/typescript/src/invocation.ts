/** Calls the hub's event handler. */
import { SessionLostError } from "./base/errors.js";
import { randomId, reasonOf } from "./base/host.js";
import type { InvokeOptions, InvokeResult } from "./options.js";
import type { Requests } from "./requests/requests.js";
import { contentOf, invokeResult } from "./translator.js";
import type { Upstream } from "./wire/frames.js";
import type { Payload } from "./wire/payload.js";

/** `sendOnce` sends a frame that is not worth repeating. */
export async function invoke(
  requests: Requests,
  sendOnce: (frame: Upstream) => void,
  call: { event: string; data: Payload; options: InvokeOptions },
): Promise<InvokeResult> {
  const { event, data, options } = call;
  const { id = randomId(), metadata, signal, state } = options;
  if (signal?.aborted) throw reasonOf(signal);
  const request = requests.submit(
    {
      type: "invoke",
      target: "event",
      event,
      invocationId: id,
      ...contentOf(data, metadata),
    },
    { state },
  );
  const cancel = () => {
    if (request.copies > 0) {
      sendOnce({ type: "cancelInvocation", invocationId: id });
    }
    requests.fail(request, reasonOf(signal!));
  };
  signal?.addEventListener("abort", cancel);
  try {
    return invokeResult(await request.result.promise);
  } catch (error) {
    if (!(error instanceof SessionLostError)) throw error;
    throw new SessionLostError(
      "If you repeat the call, the event handler may run again, even with the same id",
    );
  } finally {
    signal?.removeEventListener("abort", cancel);
  }
}
