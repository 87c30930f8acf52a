/**
 * One chat: questions and Stops go to the application's server, and everything
 * comes back through the chat's group.
 */
import {
  type ChatRequestOptions,
  generateId,
  type UIMessage,
  type UIMessageChunk,
} from "ai";

import { deferred, ignore, within } from "../async.js";
import { ClosedError, type OncewireClient } from "../index.js";
import { type Entry, isFinal } from "../react/entries.js";
import { Source } from "../react/timeline.js";
import { abortError, Chunks } from "./chunks.js";
import { AnswerError, ChatRequestError } from "./errors.js";
import {
  type ChatMessage,
  isAwaited,
  type Question,
  toTurns,
  type Turn,
  type Turns,
} from "./turns.js";

/**
 * The questions and the Stops of this page that a room remembers. It needs them
 * only until the group has them.
 */
const SENT_MAX = 100;

/** How long a question waits for the request of the one before it. */
const QUESTION_ORDER_MS = 30_000;

/**
 * How long a Stop keeps the page in a chat that it has left. The stopped job
 * may never begin, or may have had its last attempt.
 */
const STOP_WATCH_MS = 600_000;

/** How questions and Stops are sent to the application's server. */
export interface RequestOptions {
  /**
   * The URL to which a question is posted, as
   * `{chatId, answerId, message, messages}`. A Stop is posted to `/stop` below
   * it, as `{chatId, answerId}`. Default: `/api/chat`.
   */
  api?: string;
  /** More headers for both requests. */
  headers?: Record<string, string> | Headers;
  /** More properties for the body of both requests. */
  body?: object;
  /** Sends both requests. Default: the global `fetch`. */
  fetch?: typeof fetch;
}

/** Whose messages in the group count. */
export interface TrustOptions {
  /**
   * The users under which your server or workers connect, if they publish over
   * a WebSocket. The messages of other users are ignored, so that they can't
   * forge questions, answers or Stops. Those without a user, as from the REST
   * API, always count.
   */
  trustedUserIds?: readonly string[];
}

export interface RoomOptions extends RequestOptions, TrustOptions {
  /**
   * True if the caller shows the room's text instead of the chunks, so that a
   * response can outlast a failed attempt.
   */
  replacesAttempts?: boolean;
}

export class Room {
  readonly #client: OncewireClient | undefined;
  readonly #id: string;
  readonly #source: Source;
  readonly #options: () => RoomOptions;
  readonly #listeners = new Set<() => void>();
  #asked: Question[] = [];
  #stopped: string[] = [];
  /** For each stopped answer, the attempt that the last Stop has met. */
  readonly #stoppedAttempts = new Map<string, string>();
  readonly #followed = new Set<string>();
  /** The answers whose last response has ended with an error. */
  #interrupted: string[] = [];
  #lastQuestion: Promise<unknown> = Promise.resolve();
  #cache?: { entries: readonly Entry[]; turns: Turns };

  constructor(
    client: OncewireClient | undefined,
    id: string,
    rewind: number,
    options: () => RoomOptions,
  ) {
    if (rewind === 0) {
      throw new TypeError("a chat needs a rewind, and a group with history");
    }
    this.#client = client;
    this.#id = id;
    this.#source = new Source(client, id, rewind);
    this.#options = options;
  }

  readonly subscribe = (listener: () => void): (() => void) => {
    const unsubscribe = this.#source.subscribe(() => {
      this.#repeatStops();
      listener();
    });
    this.#listeners.add(listener);
    this.#repeatStops();
    return () => {
      this.#listeners.delete(listener);
      unsubscribe();
    };
  };

  /** The same array until something changes. */
  readonly turns = (): Turn[] => this.#allTurns().shown;

  /** True until the rewind has arrived, or has failed. */
  isLoading(): boolean {
    return this.#source.snapshot().isLoading;
  }

  /** Why the group gives no more messages. */
  failure(): Error | undefined {
    return this.#source.snapshot().failure;
  }

  turn(answerId: string): Turn | undefined {
    return this.turns().find((turn) => turn.answerId === answerId);
  }

  /** The turns of the client's user, oldest first. */
  own(): Turn[] {
    return this.turns().filter((turn) => this.#isOwn(turn));
  }

  /**
   * The answer that needs a response. Its question may be from before a reload
   * or from another tab, or it has gone on, or even ended, since its response
   * has failed.
   */
  unread(): Turn | undefined {
    const own = this.own();
    const isUnread = (turn: Turn) => {
      if (this.#followed.has(turn.answerId) || turn.status === "failed") {
        return false;
      }
      return (
        this.#interrupted.includes(turn.answerId) ||
        (turn === own.at(-1) && isAwaited(turn))
      );
    };
    return own.filter(isUnread).at(-1);
  }

  /**
   * Posts the last message as a question, and returns its answer. `signal` does
   * not stop the job, because an unmount aborts it too.
   */
  async ask(
    messages: UIMessage[],
    signal: AbortSignal | undefined,
    request: ChatRequestOptions,
  ): Promise<ReadableStream<UIMessageChunk>> {
    if (!this.#client) throw new ClosedError("nobody is signed in");
    const message = messages.at(-1) as ChatMessage | undefined;
    if (message?.role !== "user") {
      throw new TypeError("the last message must be a user's question");
    }
    const context = messages.filter(({ parts }) => parts.length > 0);
    // The user is known only once the client has connected.
    return this.#whenLoaded(() => this.#ask(message, context, signal, request));
  }

  /**
   * Returns the whole answer of the turn that `choose` returns once the chat
   * has loaded, or `null` if there is none or it was stopped.
   */
  async resume(
    signal: AbortSignal | undefined,
    choose: () => Turn | undefined,
  ): Promise<ReadableStream<UIMessageChunk> | null> {
    return this.#whenLoaded(async () => {
      this.#throwIfFailed();
      const turn = choose();
      if (!turn || signal?.aborted) return null;
      this.#interrupted = this.#interrupted.filter(
        (id) => id !== turn.answerId,
      );
      if (turn.status !== "stopped") return this.#follow(turn.answerId, signal);
      this.#watchStop(turn.answerId);
      return null;
    });
  }

  /**
   * Stops the user's answers that have not ended for good. If that fails, they
   * go on.
   */
  async stop(): Promise<void> {
    if (!this.#client) return;
    await this.#whenLoaded(() => {
      const open = this.#ownJobs().filter(
        ({ status }) => status !== "complete" && status !== "stopped",
      );
      return Promise.all(open.map((turn) => this.#stop(turn)));
    });
  }

  #allTurns(): Turns {
    const { messages: entries, gapAfter } = this.#source.snapshot();
    if (this.#cache?.entries !== entries) {
      const { trustedUserIds = [] } = this.#options();
      const trusted = entries.filter(
        ({ fromUserId }) => !fromUserId || trustedUserIds.includes(fromUserId),
      );
      const published = new Set(
        trusted.map(
          ({ data }) => data?.json?.type === "question" && data.json.answerId,
        ),
      );
      this.#asked = this.#asked.filter(
        ({ answerId }) => !published.has(answerId),
      );
      this.#cache = {
        entries,
        turns: toTurns(trusted, gapAfter, this.#asked, this.#stopped),
      };
    }
    return this.#cache.turns;
  }

  /** Like `own`, but also with the turns that are no longer shown. */
  #ownJobs(): Turn[] {
    const { replaced, shown } = this.#allTurns();
    return [...replaced, ...shown].filter((turn) => this.#isOwn(turn));
  }

  /**
   * A question without a user is everybody's, and an anonymous client takes all
   * for its own.
   */
  #isOwn({ question, answerId }: Turn): boolean {
    const userId = this.#client?.userId;
    // The question is older than the loaded messages.
    if (!question) return answerId.split(":").slice(0, -1).join(":") === userId;
    return !userId || !question.userId || question.userId === userId;
  }

  /**
   * Runs `action` once the rewind has arrived or failed, and keeps the session
   * in the group until it has ended.
   */
  async #whenLoaded<T>(action: () => Promise<T>): Promise<T> {
    const loaded = deferred();
    const check = () => {
      if (!this.isLoading()) loaded.resolve();
    };
    const unsubscribe = this.subscribe(check);
    try {
      check();
      await loaded.promise;
      return await action();
    } finally {
      unsubscribe();
    }
  }

  async #ask(
    message: ChatMessage,
    messages: UIMessage[],
    signal: AbortSignal | undefined,
    request: ChatRequestOptions,
  ): Promise<ReadableStream<UIMessageChunk>> {
    const userId = this.#client?.userId;
    // The prefix lets a server without a database check whose answer it is
    // asked to write or to stop.
    const answerId = userId ? `${userId}:${generateId()}` : generateId();
    const question: Question = { type: "question", answerId, userId, message };
    this.#asked = [...this.#asked, question].slice(-SENT_MAX);
    this.#followed.add(answerId);
    this.#changed();
    // Of two requests that are under way together, the server could publish
    // either first.
    const posted = within(QUESTION_ORDER_MS, this.#lastQuestion).then(() =>
      this.#post("", { answerId, message, messages }, request),
    );
    this.#lastQuestion = posted.catch(ignore);
    try {
      await posted;
      return this.#follow(answerId, signal);
    } catch (error) {
      this.#asked = this.#asked.filter((one) => one !== question);
      this.#followed.delete(answerId);
      // The server may have published the question nevertheless.
      this.#interrupt(answerId);
      this.#changed();
      throw error;
    }
  }

  #interrupt(answerId: string): void {
    this.#interrupted = [...this.#interrupted, answerId].slice(-SENT_MAX);
  }

  async #stop(turn: Turn): Promise<void> {
    const { answerId } = turn;
    const posted = this.#postStop(turn);
    this.#stopped = [...this.#stopped, answerId].slice(-SENT_MAX);
    this.#changed();
    try {
      await posted;
      this.#watchStop(answerId);
    } catch (error) {
      this.#stopped = this.#stopped.filter((id) => id !== answerId);
      this.#changed();
      throw error;
    }
  }

  async #postStop(turn: Turn): Promise<void> {
    const { answerId } = turn;
    this.#stoppedAttempts.set(answerId, attemptOf(turn));
    if (this.#stoppedAttempts.size > SENT_MAX) {
      this.#stoppedAttempts.delete(this.#stoppedAttempts.keys().next().value!);
    }
    try {
      await this.#post("/stop", { answerId });
    } catch (error) {
      this.#stoppedAttempts.delete(answerId);
      throw error;
    }
  }

  /**
   * The gateway can cancel only an open stream, not a job that waits. So a Stop
   * is repeated for each attempt that opens, whichever of the user's pages has
   * sent it.
   */
  #repeatStops(): void {
    for (const turn of this.#ownJobs()) {
      const { answerId, status, stream } = turn;
      if (
        status !== "stopped" ||
        stream?.status !== "open" ||
        this.#stoppedAttempts.get(answerId) === attemptOf(turn)
      ) {
        continue;
      }
      // After a failure, the next part causes another try.
      this.#postStop(turn).catch(ignore);
    }
  }

  /**
   * Keeps the session in the group until a stopped job has ended, so that the
   * Stop can be repeated.
   */
  #watchStop(answerId: string): void {
    const ended = deferred();
    const check = () => {
      const turn = this.#ownJobs().find((turn) => turn.answerId === answerId);
      if (!turn || (turn.stream && isFinal(turn.stream)) || this.failure()) {
        ended.resolve();
      }
    };
    const unsubscribe = this.subscribe(check);
    check();
    void within(STOP_WATCH_MS, ended.promise).then(unsubscribe);
  }

  /** Returns an answer as the chunks of a response, from its beginning. */
  #follow(
    answerId: string,
    signal: AbortSignal | undefined,
  ): ReadableStream<UIMessageChunk> {
    this.#followed.add(answerId);
    let isReleased = false;
    let wake = () => {};
    const unsubscribe = this.subscribe(() => wake());
    const release = () => {
      if (isReleased) return;
      isReleased = true;
      this.#followed.delete(answerId);
      signal?.removeEventListener("abort", release);
      unsubscribe();
      wake();
    };
    signal?.addEventListener("abort", release);
    if (signal?.aborted) release();
    const chunks = new Chunks(
      answerId,
      this.#options().replacesAttempts ?? false,
    );
    // Chunks are made on demand, so an error can't discard any that are unread.
    const pull = async (
      controller: ReadableStreamDefaultController<UIMessageChunk>,
    ) => {
      for (;;) {
        if (isReleased) throw abortError();
        this.#throwIfFailed();
        const chunk = chunks.next(this.turn(answerId));
        if (!chunk) {
          await new Promise<void>((resolve) => {
            wake = resolve;
          });
          continue;
        }
        controller.enqueue(chunk);
        if (chunk.type !== "finish") return;
        release();
        return controller.close();
      }
    };
    const releaseAndThrow = (error: unknown) => {
      if (error instanceof AnswerError) this.#interrupt(answerId);
      release();
      throw error;
    };
    return new ReadableStream(
      {
        pull: (controller) => pull(controller).catch(releaseAndThrow),
        cancel: release,
      },
      { highWaterMark: 0 },
    );
  }

  #throwIfFailed(): void {
    const failure = this.failure();
    if (failure) throw failure instanceof ClosedError ? abortError() : failure;
  }

  async #post(
    path: string,
    properties: object,
    request: ChatRequestOptions = {},
  ): Promise<void> {
    const {
      api = "/api/chat",
      fetch: send = fetch,
      ...options
    } = this.#options();
    const headers = new Headers(options.headers);
    new Headers(request.headers).forEach((value, name) =>
      headers.set(name, value),
    );
    headers.set("content-type", "application/json");
    const body = JSON.stringify({
      ...options.body,
      ...request.body,
      chatId: this.#id,
      ...properties,
    });
    // The path goes before a query.
    const url = path ? api.replace(/\/?(?=\?|$)/, path) : api;
    // A Stop must also arrive if the page is closed right after it.
    const response = await send(url, {
      method: "POST",
      headers,
      body,
      keepalive: path !== "",
    });
    if (!response.ok) throw new ChatRequestError(response.status);
  }

  #changed(): void {
    this.#cache = undefined;
    for (const listener of [...this.#listeners]) listener();
  }
}

/**
 * The count alone would not do, because it starts anew when the room joins
 * again.
 */
function attemptOf({ stream }: Turn): string {
  return `${stream?.attempt} ${stream?.position}`;
}
