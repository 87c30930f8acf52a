/** Pairs the questions in a group with their answers. It does no I/O. */
import type { UIMessage } from "ai";

import type { StreamText } from "../index.js";
import type { Entry } from "../react/entries.js";

/**
 * An answer is `waiting` until a worker begins it, and between attempts.
 * Another attempt can follow `failed`.
 */
export type AnswerStatus =
  "waiting" | "streaming" | "complete" | "stopped" | "failed";

/**
 * A question has `userId`. An answer has `status`, and `truncated` if a part of
 * its text is missing.
 */
export type ChatMessage = UIMessage<{
  userId?: string;
  status?: AnswerStatus;
  truncated?: boolean;
  [key: string]: unknown;
}>;

/** What the server publishes to the group for a question. */
export interface Question {
  type: "question";
  answerId: string;
  userId?: string;
  message: ChatMessage;
}

/** A question and its answer. */
export interface Turn {
  readonly answerId: string;
  /** Absent if it is older than the loaded messages. */
  readonly question?: Question;
  readonly stream?: StreamText;
  readonly status: AnswerStatus;
}

/** The turns of a chat, oldest first. */
export interface Turns {
  readonly shown: Turn[];
  /** Those whose question was asked again. Their jobs may still run. */
  readonly replaced: Turn[];
}

/**
 * `entries` must be those of trusted publishers, and `gapAfter` is that of
 * their snapshot. `asked` and `stopped` are what this page has sent, and the
 * group may not have yet.
 */
export function toTurns(
  entries: readonly Entry[],
  gapAfter: number,
  asked: Iterable<Question>,
  stopped: Iterable<string>,
): Turns {
  const questions = new Map<string, Question>();
  const streams = new Map<string, StreamText>();
  const stops = new Set(stopped);
  const askedBeforeGap = new Set<string>();
  // The answers' ids in the order of the chat, by question. A question that is
  // asked again keeps its place, and gets the new answer.
  const places = new Map<string, string>();
  const addQuestion = (question: Question) => {
    if (questions.has(question.answerId)) return;
    questions.set(question.answerId, question);
    places.delete(question.answerId);
    places.set(
      JSON.stringify([question.userId, question.message.id]),
      question.answerId,
    );
  };

  for (const { data, stream, key } of entries) {
    if (stream) {
      streams.set(stream.id, stream);
      if (!questions.has(stream.id)) places.set(stream.id, stream.id);
    } else if (isQuestion(data.json)) {
      addQuestion(data.json);
      if (key <= gapAfter) askedBeforeGap.add(data.json.answerId);
    } else if (data.json?.type === "stop") {
      stops.add(data.json.answerId);
    }
  }
  for (const question of asked) addQuestion(question);

  const toTurn = (answerId: string): Turn => {
    const stream = streams.get(answerId);
    const status = statusOf(
      stream,
      stops.has(answerId),
      askedBeforeGap.has(answerId),
    );
    return { answerId, question: questions.get(answerId), stream, status };
  };
  const shown = new Set(places.values());
  const replaced = [...questions.keys()].filter(
    (answerId) => !shown.has(answerId),
  );
  return { shown: [...shown].map(toTurn), replaced: replaced.map(toTurn) };
}

/** True if the answer is still to come, or is being written. */
export function isAwaited({ status }: Turn): boolean {
  return status === "waiting" || status === "streaming";
}

/**
 * The text of a stale attempt is dropped, because the next attempt starts anew.
 */
export function textOf({ stream }: Turn): string {
  return !stream || stream.error?.name === "Stale" ? "" : stream.text;
}

/**
 * An unchanged message stays the same object, so that `memo` can skip it.
 * `previous` is the last result.
 */
export function toMessages(
  turns: readonly Turn[],
  previous: readonly ChatMessage[],
): ChatMessage[] {
  const earlier = new Map(previous.map((message) => [message.id, message]));
  const messages: ChatMessage[] = [];
  const ids = new Set(turns.map(({ answerId }) => answerId));
  for (const turn of turns) {
    if (turn.question) {
      const { message, userId } = turn.question;
      // A user chooses the id, and may have copied it from another's message.
      let id = message.id;
      while (ids.has(id)) id += "+";
      ids.add(id);
      const old = earlier.get(id);
      const isSame =
        old?.parts === message.parts && old.metadata?.userId === userId;
      messages.push(
        isSame
          ? old
          : {
              ...message,
              id,
              role: "user",
              metadata: { ...message.metadata, userId },
            },
      );
    }
    const old = earlier.get(turn.answerId);
    const answer = toAnswer(turn);
    messages.push(old && isSameAnswer(old, answer) ? old : answer);
  }
  return messages;
}

/** Returns the assistant's message of a turn. */
export function toAnswer(turn: Turn): ChatMessage {
  const { answerId, status, stream } = turn;
  const text = textOf(turn);
  const parts: ChatMessage["parts"] = text
    ? [
        {
          type: "text",
          text,
          state: status === "streaming" ? "streaming" : "done",
        },
      ]
    : [];
  return {
    id: answerId,
    role: "assistant",
    parts,
    metadata: { status, truncated: stream?.truncated ?? false },
  };
}

function isSameAnswer(one: ChatMessage, other: ChatMessage): boolean {
  const text = ({ parts: [part] }: ChatMessage) =>
    part?.type === "text" ? part.text : "";
  if (one.metadata?.status !== other.metadata?.status) return false;
  return (
    one.metadata?.truncated === other.metadata?.truncated &&
    text(one) === text(other)
  );
}

/**
 * The server passes on what a user has sent, which must not break the other
 * users' pages.
 */
function isQuestion(json: any): json is Question {
  if (json?.type !== "question" || typeof json.answerId !== "string") {
    return false;
  }
  const { id, parts } = json.message ?? {};
  const isPart = (part: any) =>
    typeof part?.type === "string" &&
    (part.type !== "text" || typeof part.text === "string");
  return typeof id === "string" && Array.isArray(parts) && parts.every(isPart);
}

function statusOf(
  stream: StreamText | undefined,
  isStopped: boolean,
  isBeforeGap: boolean,
): AnswerStatus {
  // A Stop can come too late. A worker that finds the Stop before it begins
  // completes an empty answer.
  if (stream?.status === "complete") {
    return isStopped && stream.text === "" ? "stopped" : "complete";
  }
  if (isStopped || stream?.error?.name === "Cancelled") return "stopped";
  // The whole answer may have been in the gap.
  if (!stream) return isBeforeGap ? "failed" : "waiting";
  if (stream.error?.name === "Stale") return "waiting";
  return stream.status === "open" ? "streaming" : "failed";
}
