/**
 * `useChat` runs this user's requests. The messages come from the group, so
 * that all pages agree and text can be replaced.
 */
import { Chat, useChat, type UseChatHelpers } from "@ai-sdk/react";
import type { ChatInit, ChatStatus } from "ai";
import {
  useCallback,
  useEffect,
  useMemo,
  useRef,
  useState,
  useSyncExternalStore,
} from "react";

import { checkOptions } from "../base/arguments.js";
import type { OncewireClient } from "../index.js";
import {
  type MessagesOptions,
  type MessagesResult,
  useMessages,
} from "../react/hooks.js";
import { useConnection, useCurrent } from "../react/provider.js";
import { DEFAULT_REWIND } from "../react/timeline.js";
import { useGate } from "./gate.js";
import { Responses } from "./responses.js";
import {
  type RequestOptions,
  Room,
  ROOM_OPTIONS,
  type TrustOptions,
} from "./room.js";
import {
  type ChatMessage,
  isAwaited,
  toAnswer,
  toMessages,
  type Turn,
} from "./turns.js";

const NO_TURNS: Turn[] = [];

const CHAT_OPTIONS = [
  "id",
  "rewind",
  "fetchHistory",
  "onFinish",
  "onError",
  "onData",
  ...ROOM_OPTIONS,
] as const;

/**
 * The options of {@link useOncewireChat}. `onFinish`, `onError` and `onData`
 * are the callbacks of the AI SDK's `useChat`.
 */
export interface ChatOptions
  extends
    RequestOptions,
    TrustOptions,
    MessagesOptions,
    Pick<ChatInit<ChatMessage>, "onFinish" | "onError" | "onData"> {
  /** The name of the chat's group. The group must have history. */
  id: string;
}

/**
 * The result of {@link useOncewireChat}, which resembles that of the AI SDK's
 * `useChat`.
 *
 * `status` describes this user's last question. `regenerate` asks that question
 * again, unless you pass a `messageId`.
 *
 * While `isLoading` is true, `sendMessage` waits for the chat's history. To
 * edit a question, pass its `messageId` to `sendMessage`. An edit or
 * `regenerate` removes this user's later questions and their answers.
 */
export interface ChatResult
  extends
    Pick<
      UseChatHelpers<ChatMessage>,
      "id" | "status" | "error" | "clearError" | "sendMessage" | "regenerate"
    >,
    Omit<MessagesResult, "messages" | "error"> {
  /**
   * The questions of all users in the chat, each followed by its answer. An
   * answer has no `parts` until a worker begins it.
   */
  readonly messages: ChatMessage[];
  /**
   * Cancels the jobs that answer this user's questions, even if they are still
   * waiting for a worker. The promise never rejects. A failure sets `error`
   * instead.
   */
  stop(): Promise<void>;
}

/**
 * Runs an AI chat like the AI SDK's `useChat`, but reads the questions and
 * answers from a group. An answer continues after a reload. If a worker retries
 * the job, the new attempt replaces the partial answer.
 *
 * A later version may change this API.
 *
 * @experimental
 *
 * @example
 * ```tsx
 * import { useOncewireChat } from "oncewire-client/ai";
 *
 * function Ask() {
 *   const { messages, sendMessage } = useOncewireChat({ id: "chat.42" });
 *   const ask = () => sendMessage({ text: "Why is the sky blue?" });
 *   return <button onClick={ask}>Ask ({messages.length} messages)</button>;
 * }
 * ```
 */
export function useOncewireChat(given: ChatOptions): ChatResult {
  checkOptions(given, CHAT_OPTIONS);
  const { id, rewind = DEFAULT_REWIND, fetchHistory, ...rest } = given;
  const { onFinish, onError, onData, ...request } = rest;
  const { client } = useConnection();
  const {
    messages: _,
    error: groupError,
    ...group
  } = useMessages(id, { rewind, fetchHistory });
  const options = useCurrent({ ...request, replacesAttempts: true });
  const callbacks = useCurrent({ onFinish, onError, onData });
  const previous = useRef<ChatMessage[]>([]);
  // A chat that `useChat` makes itself always uses the latest transport, and so
  // could post a question to the next room.
  const { room, responses, instance } = useMemo(() => {
    const room = new Room(client, id, rewind, () => options.current);
    const responses = new Responses(room);
    const instance = new Chat<ChatMessage>({
      id,
      transport: responses,
      onError: (error) => callbacks.current.onError?.(error),
      onData: (part) => callbacks.current.onData?.(part),
      onFinish(event) {
        const turn = room.turn(event.message.id);
        const messages = toMessages(room.turns(), previous.current);
        const message = turn ? toAnswer(turn) : event.message;
        callbacks.current.onFinish?.({ ...event, message, messages });
      },
    });
    return { room, responses, instance };
  }, [client, id, rewind, options, callbacks]);
  useEffect(() => responses.mount(), [responses]);
  const chat = useChat({ chat: instance });

  const turns = useSyncExternalStore(
    room.subscribe,
    room.turns,
    () => NO_TURNS,
  );
  const messages = useMemo(() => toMessages(turns, previous.current), [turns]);
  useEffect(() => {
    previous.current = messages;
  }, [messages]);

  const isIdle = chat.status === "ready" || chat.status === "error";
  const unreadId =
    isIdle && !room.failure() ? room.unread()?.answerId : undefined;
  useEffect(() => {
    if (unreadId !== undefined) void instance.resumeStream();
  }, [unreadId, instance]);

  const isLoading = group.isLoading || room.isLoading();
  const { isWaiting, stopError, ...actions } = useActions(
    { chat, room, responses, client, id },
    previous,
    !isLoading,
  );
  const error = chat.error ?? stopError ?? groupError;
  const status = statusOf(room, isWaiting ? "submitted" : chat.status);
  return { ...group, ...actions, id, messages, isLoading, status, error };
}

/**
 * Between attempts `useChat` still streams, and after a reload it has not
 * resumed yet. So the room knows better.
 */
function statusOf(room: Room, ofChat: ChatStatus): ChatStatus {
  const last = room.own().at(-1);
  if (!last || !isAwaited(last) || room.failure()) return ofChat;
  return last.status === "waiting" ? "submitted" : "streaming";
}

/** A chat as one render sees it. */
interface ChatState {
  id: string;
  client: OncewireClient | undefined;
  chat: UseChatHelpers<ChatMessage>;
  room: Room;
  responses: Responses;
}

interface Actions extends Pick<
  ChatResult,
  "sendMessage" | "regenerate" | "clearError" | "stop"
> {
  /** True while a question waits for the room to load. */
  isWaiting: boolean;
  stopError: Error | undefined;
}

/**
 * What the user can do in a chat. `previous` has the messages of the last
 * render.
 */
function useActions(
  state: ChatState,
  previous: { readonly current: ChatMessage[] },
  isLoaded: boolean,
): Actions {
  const { id, client, room, responses } = state;
  const latest = useCurrent(state);
  const [stopFailure, setStopFailure] = useState<{
    room: Room;
    error: Error;
  }>();
  const { isWaiting, wait, cancel } = useGate(isLoaded);

  const actions = useMemo((): Pick<
    Actions,
    "sendMessage" | "regenerate" | "clearError"
  > => {
    const current = () =>
      toMessages(latest.current.room.turns(), previous.current);
    // A question that has waited must not go to another chat, or in another
    // user's name.
    const waitForChat = async () => {
      if (!(await wait()) || latest.current.id !== id) return false;
      return !client || latest.current.client === client;
    };
    return {
      async sendMessage(message, requestOptions) {
        setStopFailure(undefined);
        if (room.isLoading() && !(await waitForChat())) return;
        const { chat, responses } = latest.current;
        // A request carries the messages that `useChat` has.
        chat.setMessages(current());
        return chat.sendMessage(message, {
          ...requestOptions,
          metadata: responses.stops,
        });
      },
      regenerate({ messageId, ...requestOptions } = {}) {
        const known = current();
        const { chat, room, responses } = latest.current;
        const unsent = unsentQuestion(chat.messages, known);
        chat.setMessages(unsent ? [...known, unsent] : known);
        const lastId = unsent?.id ?? room.own().at(-1)?.answerId;
        return chat.regenerate({
          ...requestOptions,
          messageId: messageId ?? lastId,
          metadata: responses.stops,
        });
      },
      clearError() {
        setStopFailure(undefined);
        latest.current.chat.clearError();
      },
    };
  }, [room, client, id, latest, previous, wait]);

  const stop = useCallback(async () => {
    setStopFailure(undefined);
    cancel();
    responses.stops++;
    await room.stop().catch((error) => setStopFailure({ room, error }));
  }, [room, responses, cancel]);

  const stopError = stopFailure?.room === room ? stopFailure.error : undefined;
  return { ...actions, stop, isWaiting, stopError };
}

/** A question whose request has failed is known only to `useChat`. */
function unsentQuestion(
  ofChat: ChatMessage[],
  known: ChatMessage[],
): ChatMessage | undefined {
  const newest = ofChat.at(-1);
  if (newest?.role !== "user") return undefined;
  return known.some(({ id }) => id === newest.id) ? undefined : newest;
}
