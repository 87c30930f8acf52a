/**
 * The frames of the reliable subprotocols. They have the shape of the JSON
 * subprotocol, also where protobuf is on the wire.
 */

export type Metadata = Record<string, string>;

/**
 * A payload on the wire. For `binary` and `protobuf`, `data` is base64 or
 * bytes.
 */
export interface Content {
  dataType?: "text" | "json" | "binary" | "protobuf";
  data?: unknown;
  metadata?: Metadata;
}

export interface Publish extends Content {
  group: string;
  noEcho?: boolean;
  ttlSeconds?: number;
}

export interface Settlement {
  subscription: string;
  delivery: string;
  outcome: "complete" | "abandon" | "deadLetter" | "renew" | "release";
  delaySeconds?: number;
  reason?: string;
}

/** A frame from the client. */
export type Upstream = { ackId?: number } & (
  | ({
      type: "sendToGroup";
      stream?: {
        streamId: string;
        idleTimeoutMs?: number;
        subscription?: string;
        delivery?: string;
      };
    } & Publish)
  | {
      type: "joinGroup" | "leaveGroup";
      group: string;
      rewind?: string;
      metadata?: Metadata;
    }
  | ({ type: "event"; event: string } & Content)
  | ({
      type: "invoke";
      target: "event";
      event: string;
      invocationId: string;
    } & Content)
  | { type: "cancelInvocation"; invocationId: string }
  | {
      type: "transaction";
      messages: Publish[];
      settle: Settlement[];
      sequenceId?: number;
    }
  | ({
      type: "streamData";
      streamId: string;
      streamSequenceId?: number;
    } & Content)
  | {
      type: "streamEnd";
      streamId: string;
      error?: { message?: string; userErrorCode?: string };
    }
  | {
      type: "subscribe" | "unsubscribe";
      subscription: string;
      credit?: number;
      worker?: string;
    }
  | ({ type: "settle" } & Settlement)
  | { type: "sequenceAck"; sequenceId: number }
  | { type: "ping" }
);

export interface ErrorDetail {
  name: string;
  message?: string;
}

/**
 * What the gateway says about a request. Which properties are present depends
 * on the request.
 */
export interface Response extends Content {
  success?: boolean;
  error?: ErrorDetail;
  duplicate?: boolean;
  position?: string;
  rewound?: number;
  rewoundAfter?: number;
  complete?: boolean;
  /** Set by the client, in place of a response. */
  dropped?: boolean;
}

/** The place of a message in a stream. */
export interface StreamPosition {
  streamId: string;
  /** The number of the part, from 1. */
  streamSequenceId: number;
  /**
   * The number of parts from that one on, if history has joined several into
   * this message.
   */
  parts?: number;
  /**
   * If the stream answers a job, a number for its lease, which differs between
   * jobs and between attempts.
   */
  lease?: number;
  /** True for the terminal message, whose data is an empty text. */
  endOfStream?: boolean;
  /** On the terminal message of a stream that is incomplete. */
  error?: ErrorDetail & { userErrorCode?: string };
}

export interface MessageFrame extends Content {
  type: "message";
  sequenceId: number;
  group?: string;
  fromUserId?: string | null;
  revision?: number;
  /** Tells the messages of a revision apart. Absent if it is 0. */
  part?: number;
  stream?: StreamPosition;
  delivery?: {
    id: string;
    subscription: string;
    attempt: number;
    waitSeconds: number;
    position?: string;
  };
}

export interface ConnectedFrame extends Response {
  type: "system";
  event: "connected";
  connectionId: string;
  userId?: string | null;
  reconnectionToken: string;
  /** The groups that the token or the `connect` handler names. */
  groups?: string[];
  /** The gateway's `message_bytes_max`, in a session's first `connected`. */
  messageBytesMax?: number;
}

/**
 * What a session that has ended has executed. From `knownFrom` on, an ack id
 * below 2^52 was executed if and only if one of the ranges has it.
 */
export interface Tombstone {
  knownFrom: number;
  /** Absent in protobuf if there is no range. */
  executed?: [first: number, last: number][];
}

export type StreamFrame =
  | {
      type: "streamAck" | "streamNack";
      streamId: string;
      expectedSequenceId: number;
    }
  | { type: "streamClosed"; streamId: string; error?: ErrorDetail };

/** The first frame of each resume that succeeds. */
export interface RenewedFrame {
  type: "system";
  event: "renewed";
  /** All groups that the session is in. */
  groups?: string[];
  /** The groups that the token or the `connect` handler names. */
  named?: string[];
  /** The number of groups that renewals have taken from the session. */
  removals?: number;
  /**
   * The groups that the session may have been out of since it had the count in
   * the resume's `oncewire_removals`.
   */
  interrupted?: string[];
}

/** A frame from the gateway. */
export type Downstream =
  | MessageFrame
  | ConnectedFrame
  | StreamFrame
  | { type: "system"; event: "disconnected"; message?: string }
  | ({ type: "system"; event: "ended" } & Tombstone)
  | RenewedFrame
  | {
      type: "system";
      event: "unsubscribed";
      subscription: string;
      error: ErrorDetail;
    }
  | ({ type: "ack"; ackId: number } & Response)
  | ({ type: "invokeResponse"; invocationId: string } & Response)
  | { type: "pong" };

/** The content of one WebSocket message. */
export type Encoded = string | Uint8Array;

export interface Codec {
  subprotocol: string;
  encode(frame: Upstream): Encoded;
  /**
   * Throws if the frame is malformed. A frame of a newer gateway may have a
   * type that `Downstream` lacks.
   */
  decode(encoded: Encoded): Downstream;
}

export const jsonCodec: Codec = {
  subprotocol: "json.reliable.webpubsub.azure.v1",
  encode: (frame) => JSON.stringify(frame),
  decode: (encoded) => JSON.parse(encoded as string),
};
