/** Renders the hooks that a test names, in StrictMode, and puts their latest results into `results`. */
import { useChat } from "@ai-sdk/react";
import { DefaultChatTransport } from "ai";
import { sessionStore } from "oncewire-client";
import { OncewireChatTransport, useOncewireChat } from "oncewire-client/ai";
import {
  OncewireProvider,
  useConnection,
  useGroup,
  useLatest,
  useMessages,
  usePresence,
  useStream,
} from "oncewire-client/react";
import { StrictMode, useEffect, useMemo, useRef } from "react";
import { flushSync } from "react-dom";
import { createRoot } from "react-dom/client";

const fetchHistory = (before) => fetch(`/api/history?before=${before}`);
const sdkTransport = new DefaultChatTransport({ api: "/api/sdk" });
const textOf = ({ parts }) => parts.map(({ text }) => text).join("");

Object.assign(globalThis, {
  results: {},
  commits: [],
  finished: [],
  notices: [],
  calls: [],
  running: [],
  textOf,
  flushSync,
});

/** Records a callback of `useGroup`. While `holdsCalls` is true, the test ends each call through `running`. */
function record(call) {
  calls.push(call);
  if (!globalThis.holdsCalls) return;
  return new Promise((resolve, reject) => running.push({ resolve, reject }));
}

const HOOKS = {
  connection: useConnection,
  messages: (group, options) =>
    useMessages(group, { fetchHistory, ...options }),
  group: (group) =>
    useGroup(group, {
      onMessage: ({ data }) => record(data.json),
      onResync: () => record(`resync ${group}`),
    }),
  latest: useLatest,
  stream: useStream,
  presence: usePresence,
  chat: (id, options) =>
    useOncewireChat({
      id,
      ...options,
      onData: ({ transient, data }) => transient && notices.push(data),
      onFinish: ({ message, isAbort }) =>
        isAbort || finished.push(textOf(message)),
    }),
  sdkChat: () => useChat({ transport: sdkTransport }),
  plainChat(id, options) {
    const { client } = useConnection();
    const transport = useMemo(
      () => new OncewireChatTransport({ client, ...options }),
      [client],
    );
    return { ...useChat({ id, transport, resume: true }), transport };
  },
  /** Asks as soon as it is mounted, like a page to which another has passed the first question. */
  eager(hook, id, text, options) {
    const chat = HOOKS[hook](id, options);
    const hasAsked = useRef(false);
    useEffect(() => {
      // Version 7 of `useChat` drops a message that precedes StrictMode's trial unmount, before any transport sees it.
      if (!hasAsked.current)
        queueMicrotask(() => void chat.sendMessage({ text }));
      hasAsked.current = true;
    });
    return chat;
  },
};

function Probe({ name, user, call: [hook, ...args] }) {
  const result = HOOKS[hook](...args);
  useEffect(() => {
    results[name] = result;
    commits.push({ name, user, result });
    return () => void delete results[name];
  });
  return null;
}

function Probes({ user, calls }) {
  const { client } = useConnection();
  const possible = Object.entries(calls).filter(
    ([, call]) => client || !call.includes("plainChat"),
  );
  return possible.map(([name, call]) => (
    <Probe key={name} name={name} user={user} call={call} />
  ));
}

const root = createRoot(document.getElementById("root"));

/** `calls` has a hook's name and its arguments for each name in `results`. */
globalThis.show = (user, calls) => {
  const getUrl = () => fetch(`/api/url?user=${user}`, { method: "POST" });
  root.render(
    <StrictMode>
      <OncewireProvider
        user={user}
        getUrl={getUrl}
        protocol={globalThis.protocol}
        store={globalThis.isStored ? sessionStore("page") : undefined}
      >
        <Probes user={user} calls={calls} />
      </OncewireProvider>
    </StrictMode>,
  );
};
