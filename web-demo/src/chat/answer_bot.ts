/**
 * Publishes a canned answer as a stream, word by word, as a server would publish a language model's output.
 *
 * The demo has no application server, and the gateway's process gets killed, so the bot runs in the page. It has a session of
 * its own, which outlives the page: after a reload, the next page resumes it and continues the stream. The official client
 * can't resume the session of an earlier page, so the bot uses the JSON subprotocol directly.
 */
import { negotiate } from "../gateway.js";
import { randomId } from "../random.js";

const USER = "Bot";
const STORAGE_KEY = "oncewire/chat-answer";
const PART_INTERVAL_MS = 120;
const RECONNECT_DELAY_MS = 500;
/** If the tab is closed, the gateway ends the stream after this time. */
const IDLE_TIMEOUT_MS = 30_000;
/** The close code with which the gateway refuses to resume a session. */
const SESSION_GONE = 1008;

export const ANSWER = `This answer is canned: no language model is involved. But it travels as a model's answer would, \
in a stream with one word in each part. Try to break it while it is being written.

Cut the socket. The session waits in the gateway, the client resumes it, and the text continues with the next word.

Reload the page. The new page has a new session and remembers none of this text. It asks for the room's history, gets the \
words so far, and then the rest as they are published. A second tab catches up in the same way.

Kill the gateway. Each word is in the log before anyone sees it, so the next process knows where the stream stopped. The \
publisher repeats the words that were not acknowledged, and the gateway drops those that it already has.

Whatever you tried, you have now read every word once, and in order.`;

const PARTS = ANSWER.split(/(?<=\s)(?=\S)/);

/** The state that the next page needs to continue a stream. */
interface Progress {
  group: string;
  streamId: string;
  /** The time at which the first part was due, in milliseconds since 1970. */
  startedAt: number;
  /** The number of the first part that is not acknowledged, from 1. It is 0 until the start is acknowledged. */
  expected: number;
  /** The URL that resumes the session, once there is one. */
  resumeUrl?: string;
}

export class AnswerBot {
  readonly #onChange: () => void;
  #progress: Progress | undefined;
  #connectionId: string | undefined;

  /** Continues the previous page's answer, if there is one. Calls `onChange` when `isBusy` changes. */
  constructor(onChange: () => void) {
    this.#onChange = onChange;
    const stored = sessionStorage.getItem(STORAGE_KEY);
    // The state is stored only between two pages, so that a duplicate of this tab does not take over the session.
    sessionStorage.removeItem(STORAGE_KEY);
    addEventListener("pageshow", () => sessionStorage.removeItem(STORAGE_KEY));
    addEventListener("pagehide", () => this.#progress && sessionStorage.setItem(STORAGE_KEY, JSON.stringify(this.#progress)));
    if (stored !== null) void this.#run(JSON.parse(stored));
  }

  get isBusy(): boolean {
    return this.#progress !== undefined;
  }

  /** The id of the bot's session, while it has a socket. */
  get connectionId(): string | undefined {
    return this.#connectionId;
  }

  /** Starts an answer in `group`, unless one is in progress. */
  answer(group: string): void {
    if (this.isBusy) return;
    void this.#run({ group, streamId: randomId(8), startedAt: Date.now(), expected: 0 });
    this.#onChange();
  }

  async #run(progress: Progress): Promise<void> {
    this.#progress = progress;
    // `negotiate` fails while the gateway is down.
    while (!(await this.#publish(progress).catch(() => false))) {
      await new Promise((resolve) => setTimeout(resolve, RECONNECT_DELAY_MS));
    }
    this.#progress = undefined;
    this.#onChange();
  }

  /** Publishes on one socket until it closes. Resolves to true if the stream is over, and to false if it can be resumed. */
  async #publish(progress: Progress): Promise<boolean> {
    const { group, streamId } = progress;
    const url = new URL(progress.resumeUrl ?? (await negotiate(USER)).url);
    const socket = new WebSocket(url, "json.reliable.webpubsub.azure.v1");
    const send = (frame: object) => socket.readyState === WebSocket.OPEN && socket.send(JSON.stringify(frame));
    // The gateway recognises a repeated start, part or end, so everything that is not acknowledged is sent again.
    const start = () => send({ type: "sendToGroup", group, stream: { streamId, idleTimeoutMs: IDLE_TIMEOUT_MS } });
    let next = Math.max(progress.expected, 1);
    let isOver = false;

    // The clock decides which parts are due, because browsers slow down the timers of a background tab.
    const timer = setInterval(() => {
      if (progress.expected === 0 || socket.readyState !== WebSocket.OPEN) return;
      const due = Math.min((Date.now() - progress.startedAt) / PART_INTERVAL_MS + 1, PARTS.length);
      for (; next <= due; next++) {
        send({ type: "streamData", streamId, streamSequenceId: next, dataType: "text", data: PARTS[next - 1] });
      }
      if (next <= PARTS.length) return;
      send({ type: "streamEnd", streamId });
      clearInterval(timer);
    }, PART_INTERVAL_MS / 2);

    socket.onopen = () => {
      this.#connectionId = url.searchParams.get("awps_connection_id") ?? undefined;
      if (progress.resumeUrl !== undefined && progress.expected === 0) start();
    };
    socket.onmessage = ({ data }) => {
      const frame = JSON.parse(data);
      if (frame.event === "connected" && progress.resumeUrl === undefined) {
        this.#connectionId = frame.connectionId;
        url.searchParams.set("awps_connection_id", frame.connectionId);
        url.searchParams.set("awps_reconnection_token", frame.reconnectionToken);
        progress.resumeUrl = url.href;
        start();
      } else if (frame.type === "streamAck") {
        progress.expected = frame.expectedSequenceId;
      } else if (frame.type === "streamClosed") {
        isOver = true;
        socket.close(1000);
      }
    };
    const { code } = await new Promise<CloseEvent>((resolve) => (socket.onclose = resolve));
    clearInterval(timer);
    this.#connectionId = undefined;
    return isOver || code === SESSION_GONE;
  }
}
