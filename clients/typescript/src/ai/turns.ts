/** Pairs the questions in a group with their answers. It does no I/O. */
import type { UIMessage } from "ai";

import type { StreamText } from "../index.js";
import type { Entry } from "../react/entries.js";
import type { Answer } from "./answer.js";
import type { TranscriptSnapshot } from "./transcript.js";

/**
 * The state of an answer in a chat.
 *
 * - `waiting`: no worker has begun the answer, or the job is between two
 *   attempts.
 * - `streaming`: a worker is writing the answer.
 * - `complete`: the whole answer has arrived.
 * - `stopped`: somebody has cancelled the answer.
 * - `failed`: the attempt has failed. Another attempt can follow.
 */
export type AnswerStatus =
  "waiting" | "streaming" | "complete" | "stopped" | "failed";

/**
 * A question or an answer in a chat. It is a `UIMessage` of the AI SDK, with
 * these properties in its `metadata`.
 */
export type ChatMessage = UIMessage<{
  /** In a question, the id of the user who asked. */
  userId?: string;
  /**
   * True in the first new message after a gap: questions and answers may be
   * missing before this message. Show a notice there.
   */
  gapBefore?: boolean;
  /** In an answer, how far the answer has come. */
  status?: AnswerStatus;
  /**
   * True if a part of the answer may be missing. Such an answer is `failed`,
   * unless it was stopped or waits for another attempt.
   */
  truncated?: boolean;
  /**
   * Set if the answer has failed because of an `error` chunk, or because of a
   * part that can't be shown.
   */
  error?: string;
  [key: string]: unknown;
}>;

type ChatMetadata = NonNullable<ChatMessage["metadata"]>;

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
  /** Absent after a stale attempt, because the next one starts anew. */
  readonly answer?: Answer;
  readonly status: AnswerStatus;
  /** True if turns may be missing before this one. */
  readonly gapBefore: boolean;
}

/** The turns of a chat, oldest first. */
export interface Turns {
  readonly shown: Turn[];
  /** Those that an edit or a new answer has removed. Their jobs may still run. */
  readonly replaced: Turn[];
}

/**
 * The key in a question's metadata for the ids of the answers that it removes. A
 * page that has not loaded the original question can't work them out.
 */
export const REPLACES = "oncewire.replaces";

/**
 * `asked` and `stopped` are what this page has sent, and the group may not have
 * yet.
 */
export function toTurns(
  { messages: entries, all, answers: answerOf, gapAfter }: TranscriptSnapshot,
  asked: Iterable<Question>,
  stopped: Iterable<string>,
): Turns {
  const order = new Order();
  const answers = new Map<string, Answer>();
  const stops = new Set(stopped);
  /** The entry that began each turn, by the answer's id. */
  const beginnings = new Map<string, Entry>();
  let questionsBeforeGap = 0;
  for (const entry of entries) {
    const { data, stream, key } = entry;
    if (stream) {
      answers.set(stream.id, answerOf.get(entry)!);
      order.addAnswer(stream.id);
      if (!beginnings.has(stream.id)) beginnings.set(stream.id, entry);
    } else if (isQuestion(data.json)) {
      order.addQuestion(data.json);
      beginnings.set(data.json.answerId, entry);
    } else if (data.json?.type === "stop") {
      stops.add(data.json.answerId);
    }
    // Older history that was loaded after the gap has higher keys, but lies before
    // it. So all questions up to the last entry with such a low key count.
    if (key <= gapAfter) questionsBeforeGap = order.questions.size;
  }
  const answerIds = [...order.questions.keys()];
  const askedBeforeGap = new Set(answerIds.slice(0, questionsBeforeGap));
  for (const question of asked) order.addQuestion(question);
  const shownIds = [...order.places.values()];
  const shownEntries = shownIds.map((answerId) => beginnings.get(answerId));
  const afterGaps = firstAfterEachGap(all, new Set(shownEntries));

  const toTurn = (answerId: string): Turn => {
    const latest = answers.get(answerId);
    const status = statusOf(
      latest,
      stops.has(answerId),
      askedBeforeGap.has(answerId),
    );
    const stream = latest?.stream;
    const answer = stream?.error?.name === "Stale" ? undefined : latest;
    const question = order.questions.get(answerId);
    const gapBefore = afterGaps.has(beginnings.get(answerId));
    return { answerId, question, stream, answer, status, gapBefore };
  };
  return {
    shown: shownIds.map(toTurn),
    replaced: [...order.replaced].map(toTurn),
  };
}

/**
 * Returns the first of `shown` after each gap. The entry that has `gapBefore`
 * may be one that the chat hides, such as a Stop.
 */
function firstAfterEachGap(
  entries: readonly Entry[],
  shown: ReadonlySet<Entry | undefined>,
): Set<Entry | undefined> {
  const first = new Set<Entry>();
  let isAfterGap = false;
  for (const entry of entries) {
    isAfterGap ||= entry.gapBefore;
    if (!isAfterGap || !shown.has(entry)) continue;
    first.add(entry);
    isAfterGap = false;
  }
  return first;
}

/** Returns the user whose id an answer's id begins with. */
export function ownerOf(answerId: string): string {
  return answerId.split(":").slice(0, -1).join(":");
}

/**
 * The order of a chat. A question that is asked again keeps its place and gets
 * the new answer, and its user's later turns go, as in the AI SDK.
 */
class Order {
  /** By the answer's id. */
  readonly questions = new Map<string, Question>();
  /** The answers' ids: by question, or by themselves if that is not loaded. */
  readonly places = new Map<string, string>();
  readonly replaced = new Set<string>();

  addAnswer(answerId: string): void {
    if (this.questions.has(answerId) || this.replaced.has(answerId)) return;
    this.places.set(answerId, answerId);
  }

  addQuestion(question: Question): void {
    const { answerId, userId, message } = question;
    if (this.questions.has(answerId)) return;
    this.questions.set(answerId, question);
    this.places.delete(answerId);
    const place = JSON.stringify([userId, message.id]);
    this.#removeFrom(place, userId);
    const named = message.metadata?.[REPLACES];
    if (Array.isArray(named)) this.#removeNamed(named, place, userId);
    this.places.set(place, answerId);
  }

  #removeFrom(place: string, userId: string | undefined): void {
    if (!this.places.has(place)) return;
    let isLater = false;
    for (const [other, answerId] of this.places) {
      const question = this.questions.get(answerId);
      if (other === place) {
        this.replaced.add(answerId);
        isLater = true;
      } else if (isLater && question && question.userId === userId) {
        this.replaced.add(answerId);
        this.places.delete(other);
      }
    }
  }

  /** `answerIds` come from a user, who must not remove another's turns. */
  #removeNamed(
    answerIds: unknown[],
    kept: string,
    userId: string | undefined,
  ): void {
    for (const answerId of answerIds) {
      if (typeof answerId !== "string") continue;
      if (ownerOf(answerId) === (userId ?? "")) this.replaced.add(answerId);
    }
    for (const [place, answerId] of this.places) {
      if (place !== kept && this.replaced.has(answerId)) {
        this.places.delete(place);
      }
    }
  }
}

/** True if the answer is still to come, or is being written. */
export function isAwaited({ status }: Turn): boolean {
  return status === "waiting" || status === "streaming";
}

/** What each assistant's message was made from. */
const sources = new WeakMap<ChatMessage, Answer | undefined>();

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
      const { gapBefore } = turn;
      const { message, userId } = turn.question;
      // A user chooses the id, and may have copied it from another's message.
      let id = message.id;
      while (ids.has(id)) id += "+";
      ids.add(id);
      const metadata = withGap({ ...message.metadata, userId }, gapBefore);
      delete metadata[REPLACES];
      const old = earlier.get(id);
      const isSame =
        old?.parts === message.parts &&
        old.metadata?.userId === userId &&
        old.metadata?.gapBefore === metadata.gapBefore;
      messages.push(isSame ? old : { ...message, id, role: "user", metadata });
    }
    const old = earlier.get(turn.answerId);
    const isSame =
      old?.metadata?.status === turn.status &&
      sources.get(old) === turn.answer &&
      Boolean(old.metadata.gapBefore) === isAnswerAfterGap(turn);
    messages.push(isSame ? old : toAnswer(turn));
  }
  return messages;
}

/** Returns the assistant's message of a turn. */
export function toAnswer(turn: Turn): ChatMessage {
  const { answerId, status, stream, answer } = turn;
  const metadata = {
    ...answer?.message?.metadata,
    ...(answer?.error && { error: answer.error.message }),
    status,
    truncated: stream?.truncated ?? false,
  };
  const message: ChatMessage = {
    id: answerId,
    role: "assistant",
    parts: answer?.message?.parts ?? textParts(turn),
    metadata: withGap(metadata, isAnswerAfterGap(turn)),
  };
  sources.set(message, answer);
  return message;
}

/** A turn's first message marks its gap. */
function isAnswerAfterGap({ gapBefore, question }: Turn): boolean {
  return gapBefore && !question;
}

/** Replaces the sender's `gapBefore`, which a question asked again can have. */
function withGap(sent: ChatMetadata, gapBefore: boolean): ChatMetadata {
  const metadata = { ...sent };
  delete metadata.gapBefore;
  return gapBefore ? { ...metadata, gapBefore } : metadata;
}

function textParts({ answer, status }: Turn): ChatMessage["parts"] {
  if (!answer?.stream.text) return [];
  const state = status === "streaming" ? "streaming" : "done";
  return [{ type: "text", text: answer.stream.text, state }];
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
  answer: Answer | undefined,
  isStopped: boolean,
  isBeforeGap: boolean,
): AnswerStatus {
  const stream = answer?.stream;
  const isBroken = stream?.truncated || answer?.error;
  // A Stop can come too late.
  if (stream?.status === "complete") return isBroken ? "failed" : "complete";
  if (isStopped || stream?.error?.name === "Cancelled") return "stopped";
  // The whole answer may have been in the gap.
  if (!stream) return isBeforeGap ? "failed" : "waiting";
  if (stream.error?.name === "Stale") return "waiting";
  return stream.status === "open" && !isBroken ? "streaming" : "failed";
}
