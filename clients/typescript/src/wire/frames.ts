/**
 * The frames of the reliable subprotocols. They have the shape of the JSON
 * subprotocol, also where protobuf is on the wire.
 */

/**
 * Strings under keys of your choice, which travel with a message or describe a
 * group's member.
 */
export type Metadata = Record<string, string>;

/** Data as the protocol carries it. */
export interface Content {
  /** The kind of `data`. */
  dataType?: "text" | "json" | "binary" | "protobuf";
  /** The content. For `binary` and `protobuf`, it is base64 or bytes. */
  data?: unknown;
  /** The strings that travel with the data. */
  metadata?: Metadata;
}

/** A message to publish, by itself or in a transaction. */
export interface Publish extends Content {
  /** The group that gets the message. */
  group: string;
  /** If true, the publishing session does not get the message. */
  noEcho?: boolean;
  /** How many seconds the message may wait for a member. */
  ttlSeconds?: number;
}

/** Reports the outcome of a job, or extends the job's lease. */
export interface Settlement {
  /** The name of the job queue. */
  subscription: string;
  /** The id of the job's delivery. */
  delivery: string;
  /** What happens to the job. `renew` extends the lease. */
  outcome: "complete" | "abandon" | "deadLetter" | "renew" | "release";
  /** The seconds until the gateway delivers the job again. */
  delaySeconds?: number;
  /** Why the job failed. */
  reason?: string;
}

/** A frame that the client sends to the gateway. */
export type Upstream = {
  /** The request's number, by which the gateway recognizes a retry. */
  ackId?: number;
} & (
  | ({
      /** Publishes a message, or starts a stream. */
      type: "sendToGroup";
      /** Replaces the session's earlier such message to the group. */
      latest?: boolean;
      /** The whole seconds of `ttlSeconds` that have passed. */
      ageSeconds?: number;
      /** Set if the frame starts a stream. */
      stream?: {
        /** The id of the stream. */
        streamId: string;
        /** The milliseconds of silence after which the stream ends. */
        idleTimeoutMs?: number;
        /** The job queue, if the stream answers a job. */
        subscription?: string;
        /** The id of that job's delivery. */
        delivery?: string;
      };
    } & Publish)
  | {
      /** Joins or leaves a group. */
      type: "joinGroup" | "leaveGroup";
      /** The name of the group. */
      group: string;
      /** The earlier messages that a join asks for. */
      rewind?: string;
      /** What watchers of presence see about this member. */
      metadata?: Metadata;
    }
  | ({
      /** Sends an event to the event handler (webhook). */
      type: "event";
      /** The name of the event. */
      event: string;
    } & Content)
  | ({
      /** Calls the event handler (webhook) for a response. */
      type: "invoke";
      /** What is called, which is always an event. */
      target: "event";
      /** The name of the event. */
      event: string;
      /** The id of the call. */
      invocationId: string;
    } & Content)
  | {
      /** Cancels an `invoke`. */
      type: "cancelInvocation";
      /** The id of the call. */
      invocationId: string;
    }
  | {
      /** Does several things in one atomic step. */
      type: "transaction";
      /** The messages to publish. */
      messages: Publish[];
      /** The jobs to settle. */
      settle: Settlement[];
      /** Acknowledges the messages up to this number. */
      sequenceId?: number;
    }
  | ({
      /** Adds a part to a stream, or keeps the stream alive. */
      type: "streamData";
      /** The id of the stream. */
      streamId: string;
      /** The number of the part, from 1. A keepalive has none. */
      streamSequenceId?: number;
    } & Content)
  | {
      /** Ends a stream. */
      type: "streamEnd";
      /** The id of the stream. */
      streamId: string;
      /** Set if the stream is incomplete. */
      error?: {
        /** An explanation for people to read. */
        message?: string;
        /** The writer's own error code. */
        userErrorCode?: string;
      };
    }
  | {
      /** Starts or stops taking jobs from a job queue. */
      type: "subscribe" | "unsubscribe";
      /** The name of the job queue. */
      subscription: string;
      /** How many unsettled jobs the worker may hold. */
      credit?: number;
      /** The worker's name, for operators. */
      worker?: string;
    }
  | ({
      /** Reports the outcome of a job, or extends its lease. */
      type: "settle";
    } & Settlement)
  | {
      /** Acknowledges received messages. */
      type: "sequenceAck";
      /** Acknowledges the messages up to this number. */
      sequenceId: number;
    }
  | {
      /** Asks for a `pong`, to check the connection. */
      type: "ping";
    }
);

/** An error as the gateway reports it. */
export interface ErrorDetail {
  /** The error's code, such as `Forbidden` or `Cancelled`. */
  name: string;
  /** An explanation for people to read. */
  message?: string;
}

/**
 * The gateway's answer to a request. Which properties are present depends on
 * the request.
 */
export interface Response extends Content {
  /** True if the request has succeeded. */
  success?: boolean;
  /** Why the request has not succeeded. */
  error?: ErrorDetail;
  /** True if the hub already had the request. */
  duplicate?: boolean;
  /** The position in the hub's log at which the request took effect. */
  position?: string;
  /** For a join, the number of earlier messages that arrive first. */
  rewound?: number;
  /** For a join, the `sequenceId` after which the earlier messages start. */
  rewoundAfter?: number;
  /** For a join, false if history lacks some of the earlier messages. */
  complete?: boolean;
  /**
   * Set by the client, in place of a response.
   *
   * @internal
   */
  dropped?: boolean;
}

/**
 * Says to which stream a message belongs, and which part of the stream it is.
 */
export interface StreamPosition {
  /** The id of the stream. */
  streamId: string;
  /** The number of the part, from 1. */
  streamSequenceId: number;
  /**
   * Set if history has joined several parts into this message. It is the number
   * of those parts, of which `streamSequenceId` is the first.
   */
  parts?: number;
  /**
   * If the stream answers a job, a number for the job's lease. The number
   * differs between jobs, and between the attempts at one job.
   */
  lease?: number;
  /** True for the stream's last message, whose data is an empty text. */
  endOfStream?: boolean;
  /** Why the stream is incomplete. Only the last message can have an error. */
  error?: ErrorDetail & {
    /** The code that the writer has passed to `abort`. */
    userErrorCode?: string;
  };
}

/** A frame that delivers a message or a job. */
export interface MessageFrame extends Content {
  /** The kind of frame. */
  type: "message";
  /** The message's number in the session, which the client acknowledges. */
  sequenceId: number;
  /** The group to which the message was published. */
  group?: string;
  /** The publisher's user id. */
  fromUserId?: string | null;
  /** The message's number in its hub, if the gateway keeps the message. */
  revision?: number;
  /** The index among the messages of one revision. It is absent if it is 0. */
  part?: number;
  /** Set if the message belongs to a stream. */
  stream?: StreamPosition;
  /** Set if the message is a job. */
  delivery?: {
    /** The id with which the worker settles the job. */
    id: string;
    /** The name of the job queue. */
    subscription: string;
    /** The number of this attempt, from 1. */
    attempt: number;
    /** The length of the lease, in seconds. */
    waitSeconds: number;
    /** The message's position in the hub's log. */
    position?: string;
  };
}

/** The frame with which the gateway greets a session. */
export interface ConnectedFrame extends Response {
  /** The kind of frame. */
  type: "system";
  /** The kind of system event. */
  event: "connected";
  /** The id of the session. */
  connectionId: string;
  /** The session's user id. */
  userId?: string | null;
  /** The secret that resumes the session. It is empty in the event `frame`. */
  reconnectionToken: string;
  /** The groups that the token or the `connect` handler lists. */
  groups?: string[];
  /**
   * The gateway's `message_bytes_max`. Only a session's first `connected` frame
   * has it.
   */
  messageBytesMax?: number;
}

/**
 * The gateway's record of which requests an ended session has executed. From
 * `knownFrom` on, a request with an ack id below 2^52 was executed if and only
 * if one of the ranges contains that id.
 */
export interface Tombstone {
  /** The first ack id that the record covers. */
  knownFrom: number;
  /** The ranges of executed ack ids. Absent in protobuf if there is none. */
  executed?: [first: number, last: number][];
}

/** A frame that the gateway sends to the writer of a stream. */
export type StreamFrame =
  | {
      /** Confirms parts (`streamAck`), or refuses a part (`streamNack`). */
      type: "streamAck" | "streamNack";
      /** The id of the stream. */
      streamId: string;
      /** The number of the part that the gateway expects next. */
      expectedSequenceId: number;
    }
  | {
      /** The stream has ended. */
      type: "streamClosed";
      /** The id of the stream. */
      streamId: string;
      /** Why the stream is incomplete. */
      error?: ErrorDetail;
    };

/** The first frame after a client has resumed its session. */
export interface RenewedFrame {
  /** The kind of frame. */
  type: "system";
  /** The kind of system event. */
  event: "renewed";
  /** All groups that the session is in. */
  groups?: string[];
  /** The groups that the token or the `connect` handler lists. */
  named?: string[];
  /** How many groups token refreshes have taken from the session. */
  removals?: number;
  /**
   * The groups that the session may have been out of since `removals` had the
   * value that the client sent as `oncewire_removals`.
   */
  interrupted?: string[];
}

/** Your server has removed the session from groups. */
export interface RemovedFrame {
  /** The kind of frame. */
  type: "system";
  /** The kind of system event. */
  event: "removed";
  /** The groups that the session has left. */
  groups: string[];
  /** A number that is greater for each later removal or addition. */
  revision: number;
}

/** Your server has added the session to groups. */
export interface AddedFrame {
  /** The kind of frame. */
  type: "system";
  /** The kind of system event. */
  event: "added";
  /** The groups, also those that the session was in already. */
  groups: string[];
  /** A number that is greater for each later removal or addition. */
  revision: number;
}

/** A frame that the gateway sends to the client. */
export type Downstream =
  | MessageFrame
  | ConnectedFrame
  | StreamFrame
  | {
      /** The kind of frame. */
      type: "system";
      /** The gateway is closing the WebSocket. */
      event: "disconnected";
      /** An explanation for people to read. */
      message?: string;
    }
  | ({
      /** The kind of frame. */
      type: "system";
      /** The session has ended. */
      event: "ended";
    } & Tombstone)
  | RenewedFrame
  | RemovedFrame
  | AddedFrame
  | {
      /** The kind of frame. */
      type: "system";
      /** The gateway has ended a worker. */
      event: "unsubscribed";
      /** The name of the job queue. */
      subscription: string;
      /** Why the worker was ended. */
      error: ErrorDetail;
    }
  | ({
      /** The kind of frame. */
      type: "ack";
      /** The number of the request that this frame answers. */
      ackId: number;
    } & Response)
  | ({
      /** The kind of frame. */
      type: "invokeResponse";
      /** The id of the call that this frame answers. */
      invocationId: string;
    } & Response)
  | {
      /** The kind of frame. */
      type: "pong";
    };

/** The content of one WebSocket message. */
export type Encoded = string | Uint8Array;

export interface Codec {
  subprotocol: string;
  encode(frame: Upstream): Encoded;
  /** Returns the size of the encoded frame, in bytes. */
  measure(frame: Upstream): number;
  /**
   * Throws if the frame is malformed. A frame of a newer gateway may have a
   * type that `Downstream` lacks.
   */
  decode(encoded: Encoded): Downstream;
  /** Decodes the body that a delta stands for, which has no sequence id. */
  decodeBody(body: Uint8Array): MessageFrame;
}
