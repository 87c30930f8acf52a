/**
 * Publishes a canned answer as a stream, word by word, as a server would
 * publish a language model's output.
 *
 * The demo has no application server, and the gateway's process gets killed, so
 * the bot runs in the page. It has a session of its own, which outlives the
 * page: after a reload, the next page resumes it and continues the stream.
 */
import { OncewireClient, sessionStore } from "oncewire-client";

import { negotiate, reportUnlessOffline } from "../gateway.js";

const USER = "Bot";
/**
 * Present in the storage while an answer is in progress. Only then does a page
 * start the client by itself.
 */
const BUSY_KEY = "oncewire/chat-answering";
const PART_INTERVAL_MS = 120;
/** If the tab is closed, the gateway ends the stream after this time. */
const IDLE_TIMEOUT_MS = 30_000;

export const ANSWER = `This answer is canned: no language model is involved. But it travels as a model's answer would, \
in a stream with one word in each part. Try to break it while it is being written.

Cut the socket. The session waits in the gateway, the client resumes it, and the text continues with the next word.

Reload the page. The new page has a new session and remembers none of this text. It asks for the room's history, gets the \
words so far, and then the rest as they are published. A second tab catches up in the same way.

Kill the gateway. Each word is in the log before anyone sees it, so the next process knows where the stream stopped. The \
publisher repeats the words that were not acknowledged, and the gateway drops those that it already has.

Whatever you tried, you have now read every word once, and in order.`;

const PARTS = ANSWER.split(/(?<=\s)(?=\S)/);

export class AnswerBot {
  readonly #onChange: () => void;
  /** Resolves when the last client has given up the store. */
  #idle = Promise.resolve();
  #client: OncewireClient | undefined;
  #isBusy = false;

  /**
   * Continues the previous page's answer, if there is one. Calls `onChange`
   * when `isBusy` changes.
   */
  constructor(onChange: () => void) {
    this.#onChange = onChange;
    if (sessionStorage.getItem(BUSY_KEY) !== null) {
      this.#idle = this.#run(undefined, Date.now());
    }
  }

  get isBusy(): boolean {
    return this.#isBusy;
  }

  /** The id of the bot's session, while it has one. */
  get connectionId(): string | undefined {
    return this.#client?.connectionId;
  }

  /** Starts an answer in `group`, unless one is in progress. */
  answer(group: string): void {
    if (this.#isBusy) return;
    this.#setBusy(true);
    const askedAt = Date.now();
    this.#idle = this.#idle.then(() => this.#run(group, askedAt));
  }

  /**
   * Publishes the rest of the stored stream, or else a new one in `group` whose
   * first part was due at `askedAt`.
   */
  async #run(group: string | undefined, askedAt: number): Promise<void> {
    const client = new OncewireClient({
      getUrl: async () => (await negotiate(USER)).url,
      store: sessionStore("chat-bot"),
    });
    client.on("error", reportUnlessOffline);
    this.#client = client;
    sessionStorage.setItem(BUSY_KEY, "true");
    try {
      // A duplicate of this tab finds no stream, because the original still
      // owns the store.
      const { streams, state } = await client.start();
      const startedAt: number = streams[0] ? state : askedAt;
      const stream =
        streams[0] ??
        (group &&
          (await client.openStream(group, {
            idleTimeoutMs: IDLE_TIMEOUT_MS,
            state: startedAt,
          })));
      if (!stream) return;
      this.#setBusy(true);
      // The clock decides which parts are due, because browsers slow down the
      // timers of a background tab.
      const timer = setInterval(() => {
        const due = Math.min(
          (Date.now() - startedAt) / PART_INTERVAL_MS + 1,
          PARTS.length,
        );
        for (const text of PARTS.slice(stream.nextPart - 1, Math.max(due, 0))) {
          void stream.write({ text });
        }
        if (stream.nextPart > PARTS.length) stream.end().catch(() => {});
      }, PART_INTERVAL_MS / 2);
      await stream.closed.finally(() => clearInterval(timer));
    } catch {
      // The session or the stream was lost. The room shows the answer as
      // interrupted.
    } finally {
      sessionStorage.removeItem(BUSY_KEY);
      await client.close();
      this.#setBusy(false);
    }
  }

  #setBusy(isBusy: boolean): void {
    this.#isBusy = isBusy;
    this.#onChange();
  }
}
