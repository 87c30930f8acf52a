/**
 * A WebSocket subclass that observes JSON frames without changing them. The
 * official client has no API for its socket events, so this is the only way to
 * trace it.
 */
import type { TraceEvent, TraceListener } from "./trace.js";

/**
 * A query parameter that associates a socket with its observer. The gateway
 * ignores it.
 */
const OBSERVER_PARAMETER = "observer";

const observers = new Map<string, Observer>();

/** Returns a variant of `url` whose sockets report their events to `trace`. */
export function observe(
  url: string,
  name: string,
  trace: TraceListener,
): string {
  if (globalThis.WebSocket !== ObservedSocket) {
    globalThis.WebSocket = ObservedSocket;
  }
  const observed = new URL(url);
  observed.searchParams.set(OBSERVER_PARAMETER, name);
  if (!observers.has(name)) observers.set(name, new Observer(trace));
  return observed.href;
}

class ObservedSocket extends WebSocket {
  readonly #observer: Observer | undefined;

  constructor(url: string | URL, protocols?: string | string[]) {
    super(url, protocols);
    const { searchParams } = new URL(url);
    this.#observer = observers.get(searchParams.get(OBSERVER_PARAMETER) ?? "");
    const observer = this.#observer;
    if (observer === undefined) return;
    this.addEventListener("open", () =>
      observer.opened(searchParams.has("awps_connection_id")),
    );
    this.addEventListener("close", ({ code }) => observer.closed(code));
    this.addEventListener("message", ({ data }) => observer.onReceived(data));
  }

  override send(data: string | BufferSource | Blob): void {
    super.send(data);
    if (this.readyState === WebSocket.OPEN) this.#observer?.onSent(data);
  }
}

/** Converts one client's frames, across all its sockets, into trace events. */
class Observer {
  readonly #trace: TraceListener;
  /** The ack ids sent in this session and not yet acknowledged. */
  readonly #sent = new Set<number>();
  #largestSequenceId = 0;
  #isResuming = false;

  constructor(trace: TraceListener) {
    this.#trace = trace;
  }

  opened(resuming: boolean): void {
    this.#isResuming = resuming;
    this.#trace({ kind: "opened", resuming });
  }

  closed(code: number): void {
    this.#isResuming = false;
    this.#trace({ kind: "closed", code });
  }

  onSent(data: unknown): void {
    const frame = parse(data);
    if (frame?.type === "sequenceAck") {
      this.#trace({
        kind: "sequenceAck",
        sequenceId: Number(frame.sequenceId),
      });
    }
    if (frame?.type !== "sendToGroup" || typeof frame.ackId !== "number") {
      return;
    }
    const { ackId, data: content } = frame;
    const isRetry = this.#sent.has(ackId);
    this.#sent.add(ackId);
    this.#trace({
      kind: "publish",
      ackId,
      isRetry,
      group: String(frame.group),
      content,
    });
  }

  onReceived(data: unknown): void {
    const frame = parse(data);
    if (frame === undefined) return;
    if (frame.type === "system" && frame.event === "connected") {
      return this.#connected(frame);
    }
    if (this.#isResuming) this.#trace({ kind: "resumed" });
    this.#isResuming = false;
    if (frame.type === "ack") {
      const error = frame.error as { name?: string } | undefined;
      const failure = error?.name === "Duplicate" ? "duplicate" : "refused";
      const outcome = frame.success === true ? "success" : failure;
      if (outcome !== "refused") this.#sent.delete(Number(frame.ackId));
      this.#trace({
        kind: "ack",
        ackId: Number(frame.ackId),
        outcome,
      } satisfies TraceEvent);
    }
    if (frame.type === "message" && typeof frame.sequenceId === "number") {
      const { sequenceId, data: content } = frame;
      const isRedelivery = sequenceId <= this.#largestSequenceId;
      this.#largestSequenceId = Math.max(this.#largestSequenceId, sequenceId);
      this.#trace({
        kind: "message",
        sequenceId,
        isRedelivery,
        group: String(frame.group),
        content,
      });
    }
  }

  #connected(frame: Record<string, unknown>): void {
    this.#sent.clear();
    this.#largestSequenceId = 0;
    this.#trace({
      kind: "connected",
      connectionId: String(frame.connectionId),
    });
  }
}

function parse(data: unknown): Record<string, unknown> | undefined {
  if (typeof data !== "string") return undefined;
  try {
    return JSON.parse(data);
  } catch {
    return undefined;
  }
}
