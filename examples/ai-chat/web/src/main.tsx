import { useOncewireChat } from "oncewire-client/ai";
import { OncewireProvider, useConnection, usePresence } from "oncewire-client/react";
import { StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";
import { Composer, Messages, Room, SignIn } from "./markup";

const ROOM = "lobby";

async function api(path: string, body?: object) {
  const post = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  const response = await fetch(`/api/${path}`, body ? post : { cache: "no-store" });
  if (!response.ok) throw new Error(`The server answered ${response.status}.`);
  return response.json();
}

function Chat({ user }: { user: string }) {
  const [typing, setTyping] = useState(false);
  const { status } = useConnection();
  const { members } = usePresence(ROOM, { metadata: { typing: String(typing) } });
  const chat = useOncewireChat({ id: ROOM, fetchHistory: (before) => api(`history?before=${before}`) });
  return (
    <Room user={user} members={members} status={status}>
      <Messages chat={chat} />
      <Composer chat={chat} onSend={(text) => chat.sendMessage({ text })} onStop={chat.stop} onTyping={setTyping} />
    </Room>
  );
}

const user: string | null = await api("user");
createRoot(document.getElementById("root")!).render(
  <StrictMode>
    <OncewireProvider user={user} getUrl={() => fetch("/api/url", { method: "POST" })}>
      {user ? <Chat user={user} /> : <SignIn onName={(name) => api("user", { name }).then(() => location.reload())} />}
    </OncewireProvider>
  </StrictMode>,
);
