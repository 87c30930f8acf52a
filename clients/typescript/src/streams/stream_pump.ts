/** Writes a whole source to a stream. */
import { ignore } from "../base/async.js";
import { RefusedError } from "../base/errors.js";
import { abortWith } from "../base/host.js";
import type {
  MessageOptions,
  StateOption,
} from "../requests/request_options.js";
import type { Job, Lease } from "../workers/lease.js";
import {
  ABORT_MESSAGE,
  checkSource,
  discard,
  partsOf,
  type StreamSource,
} from "./stream_source.js";
import type { StreamWriter } from "./streams.js";

const IDLE_TIMEOUT_DEFAULT_MS = 300_000;
const KEEPALIVES_PER_TIMEOUT = 3;

export interface StreamOptions extends MessageOptions, StateOption {
  /** Default: `SUBSCRIPTION.KEY` with a `job`, or else a random id. */
  id?: string;
  /**
   * The gateway ends the stream after this long without a part or a keepalive.
   * From 1,000 to 3,600,000; default 300,000.
   */
  idleTimeoutMs?: number;
  /**
   * The job that the stream answers. The stream ends when the job's lease does,
   * and its own end settles the job. The source of `stream` may instead release,
   * abandon or dead-letter the job, and then the result is false.
   */
  job?: Job;
}

interface Client {
  openStream(group: string, options: StreamOptions): Promise<StreamWriter>;
  capacity(): Promise<void>;
}

/** See `OncewireClient.stream`. */
export async function pump(
  client: Client,
  group: string,
  source: StreamSource,
  options: StreamOptions,
  lease: Lease | undefined,
): Promise<boolean> {
  checkSource(source);
  let writer: StreamWriter;
  try {
    writer = await client.openStream(group, options);
  } catch (error) {
    discard(source);
    if (isCancelled(error)) return false;
    throw error;
  }

  const abort = new AbortController();
  const jobSignal = options.job?.signal;
  const onJobEnd = () => abortWith(abort, jobSignal?.reason);
  if (jobSignal?.aborted) onJobEnd();
  jobSignal?.addEventListener("abort", onJobEnd);
  writer.closed.catch((error) => abortWith(abort, error));
  const { idleTimeoutMs = IDLE_TIMEOUT_DEFAULT_MS } = options;
  const keepalives = setInterval(
    () => writer.keepAlive(),
    idleTimeoutMs / KEEPALIVES_PER_TIMEOUT,
  );
  try {
    await writeAll(client, writer, source, abort);
    // The source may have ended only because of the signal.
    if (abort.signal.aborted) throw abort.signal.reason;
    await writer.end();
    return true;
  } catch (error) {
    if (isCancelled(abort.signal.reason) || lease?.isGivenBack) return false;
    // A job that is cancelled is settled by whoever runs it, once that has
    // stopped.
    if (abort.signal.aborted) throw error;
    abortWith(abort, error);
    lease?.leaveReason(error);
    await writer.abort({ message: ABORT_MESSAGE }).catch(ignore);
    throw error;
  } finally {
    clearInterval(keepalives);
    jobSignal?.removeEventListener("abort", onJobEnd);
  }
}

async function writeAll(
  client: Client,
  writer: StreamWriter,
  source: StreamSource,
  abort: AbortController,
): Promise<void> {
  const { signal } = abort;
  if (signal.aborted) return discard(source);
  for await (const part of partsOf(source, signal)) {
    writer.write(part).catch((error) => abortWith(abort, error));
    await client.capacity();
  }
}

function isCancelled(error: unknown): boolean {
  return error instanceof RefusedError && error.code === "Cancelled";
}
