/**
 * Events that describe the traffic on a client's sockets, the same for both
 * kinds of client.
 */

/** The outcome that an ack reports. */
export type AckOutcome = "success" | "duplicate" | "refused";

export type TraceEvent =
  /** A WebSocket opened. `resuming` is true if it tries to resume a session. */
  | { kind: "opened"; resuming: boolean }
  /**
   * The first frame arrived on a resuming socket, which confirms the resume.
   */
  | { kind: "resumed" }
  /** The socket closed. The code is 1006 if there was no close frame. */
  | { kind: "closed"; code: number }
  /** The gateway started a new session. */
  | { kind: "connected"; connectionId: string }
  /**
   * A publish was written to the socket. `isRetry` is true if it was sent
   * before with the same ack id.
   */
  | {
      kind: "publish";
      ackId: number;
      isRetry: boolean;
      group: string;
      content: unknown;
    }
  | { kind: "ack"; ackId: number; outcome: AckOutcome }
  /**
   * A message arrived. `isRedelivery` is true if its sequence id was already
   * seen.
   */
  | {
      kind: "message";
      sequenceId: number;
      isRedelivery: boolean;
      group: string;
      content: unknown;
    }
  | { kind: "sequenceAck"; sequenceId: number };

export type TraceListener = (event: TraceEvent) => void;
