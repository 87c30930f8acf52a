"use client";
import {
  OncewireProvider,
  useConnection,
  useLatest,
  useMessages,
  usePresence,
} from "oncewire-client/react";
import { useEffect } from "react";
import useSWR from "swr";
import { watchPosition } from "../simulation/gps.js";
import { CourierList, Pin, Screen, SignIn } from "./markup.jsx";

async function load(url) {
  const signal = AbortSignal.timeout(10_000);
  return (await fetch(url, { signal, cache: "no-store" })).json();
}

const getUrl = () => fetch("/api/url", { method: "POST" });

function act(action, what) {
  const body = JSON.stringify({ action, what });
  fetch("/api/shop", { method: "POST", body }).catch(alert);
}

function signIn(name) {
  document.cookie = `user=${name}; SameSite=Strict`;
  location.reload();
}

export default function Page() {
  const { data, mutate } = useSWR("/api/shop", load);
  if (!data?.me) return data && <SignIn onName={signIn} />;
  return (
    <OncewireProvider user={data.me.name} getUrl={getUrl}>
      <Shop {...data} reload={mutate} />
      {data.me.role === "courier" && <Tracker name={data.me.name} />}
    </OncewireProvider>
  );
}

function Shop({ me, reload, ...rows }) {
  const group = me.role === "customer" ? `customer.${me.name}` : "staff";
  const changes = useMessages(group, { rewind: 0 });
  const { isLoading, messages, gaps, error } = changes;
  // After the join, after each change, and when changes may have been missed.
  useEffect(() => void reload(), [reload, isLoading, messages, gaps, error]);
  return <Screen {...{ ...rows, me, act, signIn, Courier, Staff }} />;
}

function Courier({ name }) {
  const { data } = useLatest(`pos.${name}`);
  const { x, y, time } = data?.json ?? {};
  if (![x, y, time].every(Number.isFinite)) return null;
  return <Pin name={name} position={{ x, y, time }} />;
}

function Staff(props) {
  return <CourierList {...props} members={usePresence("staff").members} />;
}

function Tracker({ name }) {
  const { client } = useConnection();
  useEffect(() => {
    return watchPosition((json) => {
      const options = { latest: true, ttlSeconds: 2 };
      client?.publish(`pos.${name}`, { json }, options).catch(console.warn);
    });
  }, [client, name]);
}
