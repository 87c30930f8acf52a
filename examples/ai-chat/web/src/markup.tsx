/**
 * What the chat looks like. These components only show their properties;
 * main.tsx talks to the server and the gateway.
 */
import type { Member, Status } from "oncewire-client";
import type { useOncewireChat } from "oncewire-client/ai";
import {
  Component,
  type CSSProperties,
  type FormEvent,
  memo,
  type ReactNode,
  useState,
} from "react";
import Markdown from "react-markdown";

type Chat = ReturnType<typeof useOncewireChat>;

const CONNECTION = {
  idle: "Connecting",
  connecting: "Connecting",
  connected: "Live",
  reconnecting: "Reconnecting",
  closed: "Offline",
};
const NOTES: Record<string, string> = {
  waiting: "Waiting for a worker",
  stopped: "Stopped",
  failed: "This attempt failed",
  truncated: "This answer failed to arrive whole",
};
const HUES = [25, 70, 150, 195, 245, 340];

export function SignIn({
  onName,
}: {
  onName: (name: string) => Promise<void>;
}) {
  const [error, setError] = useState<Error>();
  return (
    <main className="sign-in">
      <form
        action={(form) =>
          onName(String(form.get("name")).trim()).catch(setError)
        }
      >
        <Spark />
        <h1>AI chat</h1>
        <p>
          One room and one assistant. Everybody sees each answer as it is
          written.
        </p>
        <input
          name="name"
          aria-label="Your name"
          placeholder="Your name"
          pattern="[^#]*[^#\s][^#]*"
          maxLength={24}
          required
          autoFocus
        />
        <button className="primary">Join</button>
        {error && <p role="alert">{error.message}</p>}
      </form>
    </main>
  );
}

export function Room({
  user,
  members,
  status,
  children,
}: {
  user: string;
  members: readonly Member[];
  status: Status;
  children: ReactNode;
}) {
  // Each tab is a member.
  const people = [
    ...new Set(members.map((member) => member.userId ?? "")),
  ].sort();
  return (
    <div className="room">
      <aside>
        <h1>
          <Spark /> AI chat
        </h1>
        <h2>In the room</h2>
        <ul aria-label="In the room">
          {people.map((id) => (
            <Person
              key={id}
              id={id}
              isYou={id === user}
              tabs={members.filter((tab) => tab.userId === id)}
            />
          ))}
        </ul>
        <p role="status" data-status={status}>
          {CONNECTION[status]}
        </p>
      </aside>
      <main>{children}</main>
    </div>
  );
}

export function Messages({ chat }: { chat: Chat }) {
  return (
    <div className="scroller" tabIndex={0}>
      <div className="messages" role="log" aria-label="Messages">
        {chat.hasOlder && (
          <button onClick={chat.loadOlder} disabled={chat.isLoadingOlder}>
            Show earlier messages
          </button>
        )}
        {!chat.isLoading && chat.messages.length === 0 && (
          <p className="empty">Nobody has asked anything yet.</p>
        )}
        {chat.messages.map((message) => (
          <Message key={message.id} {...message} />
        ))}
      </div>
    </div>
  );
}

function Message({ role, parts, metadata }: Chat["messages"][number]) {
  const text = parts
    .map((part) => (part.type === "text" ? part.text : ""))
    .join("");
  const { userId, status = "", truncated, gapBefore } = metadata ?? {};
  const asker = typeof userId === "string" ? userId : "";
  const isCut = status === "failed" && truncated;
  const note = NOTES[isCut ? "truncated" : status];
  return (
    <>
      {gapBefore && <p className="gap">Some messages may be missing here.</p>}
      {role === "user" ? (
        <Question userId={asker} text={text} />
      ) : (
        <Answer status={status} note={note} text={text} />
      )}
    </>
  );
}

interface ComposerProps {
  chat: Chat;
  onSend: (text: string) => void;
  onStop: () => void;
  onTyping: (isTyping: boolean) => void;
}

export function Composer({ chat, onSend, onStop, onTyping }: ComposerProps) {
  const [text, setText] = useState("");
  const isBusy = chat.status === "submitted" || chat.status === "streaming";

  function change(next: string) {
    setText(next);
    onTyping(next !== "");
  }

  function submit(event: FormEvent) {
    event.preventDefault();
    if (isBusy) return;
    onSend(text);
    change("");
  }

  return (
    <form className="composer" onSubmit={submit}>
      {chat.error && <p role="alert">{chat.error.message}</p>}
      <div>
        <input
          value={text}
          onChange={(event) => change(event.target.value)}
          aria-label="Your question"
          placeholder="Ask anything"
          maxLength={4000}
          autoFocus
        />
        {isBusy && (
          <button type="button" className="stop" onClick={() => onStop()}>
            Stop
          </button>
        )}
        {!isBusy && (
          <button className="primary" disabled={text.trim() === ""}>
            Send
          </button>
        )}
      </div>
    </form>
  );
}

function Person({
  id,
  isYou,
  tabs,
}: {
  id: string;
  isYou: boolean;
  tabs: Member[];
}) {
  const isAway = tabs.every((tab) => tab.away);
  const isTyping = tabs.some(
    (tab) => !tab.away && tab.metadata.typing === "true",
  );
  let note = "";
  if (isYou) note = "you";
  else if (isAway) note = "away";
  else if (isTyping) note = "typing…";
  return (
    <li data-away={isAway}>
      <Avatar userId={id} />
      <Name userId={id} />
      <small>{note}</small>
    </li>
  );
}

function Question({ userId, text }: { userId: string; text: string }) {
  return (
    <article className="question">
      <Avatar userId={userId} />
      <header>
        <Name userId={userId} />{" "}
        <small>#{userId.split("#")[1]?.slice(0, 6)}</small>
      </header>
      <div className="text">{text}</div>
    </article>
  );
}

interface AnswerProps {
  status: string;
  note?: string;
  text: string;
}

const Answer = memo(({ status, note, text }: AnswerProps) => (
  <article
    className="answer"
    data-status={status}
    aria-busy={status === "streaming"}
  >
    <Spark />
    <header>
      <b>Assistant</b> <small>{note}</small>
    </header>
    {/* A prompt can make the model write an image, which every page in the room would load from a stranger's server. */}
    <div className="text">
      <ErrorBoundary fallback={text}>
        <Markdown disallowedElements={["img"]}>{text}</Markdown>
      </ErrorBoundary>
    </div>
  </article>
));

/**
 * Markdown that is nested some thousand levels deep overflows the stack, which
 * would blank every page in the room.
 */
class ErrorBoundary extends Component<{
  fallback: string;
  children: ReactNode;
}> {
  state = { hasFailed: false };

  static getDerivedStateFromError() {
    return { hasFailed: true };
  }

  render() {
    return this.state.hasFailed ? this.props.fallback : this.props.children;
  }
}

/**
 * A user id is `NAME#TAG`. Anybody can choose a name, but the server chooses
 * the tag.
 */
function Name({ userId }: { userId: string }) {
  return <b title={userId}>{userId.split("#")[0]}</b>;
}

function Avatar({ userId }: { userId: string }) {
  const letters = [...userId.split("#")[0]];
  const sum = letters.reduce(
    (total, letter) => total + letter.charCodeAt(0),
    0,
  );
  return (
    <span
      className="avatar"
      style={{ "--hue": HUES[sum % HUES.length] } as CSSProperties}
      aria-hidden
    >
      {letters[0]}
    </span>
  );
}

function Spark() {
  return (
    <svg className="spark" viewBox="-7 -7 38 38" aria-hidden>
      <path d="M12 1q1.5 9.5 11 11-9.5 1.5-11 11-1.5-9.5-11-11 9.5-1.5 11-11" />
    </svg>
  );
}
