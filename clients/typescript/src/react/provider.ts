/** One client for a tree of components. */
import {
  createContext,
  createElement,
  type ReactElement,
  type ReactNode,
  useContext,
  useEffect,
  useRef,
  useState,
} from "react";

import { checkOptions } from "../base/arguments.js";
import { type ClientOptions, OncewireClient, type Status } from "../index.js";

/**
 * The props of {@link OncewireProvider}: the user, and the options of the
 * client. The provider reads the options when it creates a client, and ignores
 * later changes. The exception is `getUrl`, of which the client always calls
 * the latest version.
 */
export interface ProviderProps extends Omit<
  ClientOptions,
  "acknowledge" | "watermark"
> {
  /**
   * The id of the user who is signed in. When the value changes, the provider
   * closes its client and creates a new one. With `null` or `undefined`, the
   * provider has no client. If your app has no accounts, pass any constant.
   */
  user: string | number | null | undefined;
  /** The components that can use the hooks. */
  children?: ReactNode;
}

/** The result of {@link useConnection}. */
export interface Connection {
  /**
   * The state of the connection. It is `idle` during server-side rendering, in
   * the first render, and without a user.
   */
  readonly status: Status;
  /**
   * The client, with which you can publish. It is absent while the status is
   * `idle`.
   */
  readonly client?: OncewireClient;
  /** The user id of the session, once the client has connected. */
  readonly userId?: string;
  /**
   * The client's last error, such as a failure of `getUrl`. The error is
   * cleared when the client connects or refreshes its token. After an
   * `AccessDeniedError`, the status is `closed`.
   */
  readonly error?: Error;
}

const IDLE: Connection = { status: "idle" };

const Context = createContext<Connection | undefined>(undefined);

/**
 * Creates one client for all hooks in the components below it. The client is
 * connected while the provider is mounted and has a `user`.
 *
 * @throws `TypeError` if the prop `user` is missing, or a prop is unknown.
 *
 * @example
 * ```tsx
 * import { OncewireProvider } from "oncewire-client/react";
 * import type { ReactNode } from "react";
 *
 * const getUrl = () => fetch("/api/url", { method: "POST" });
 *
 * function Realtime(props: { userId?: string; children: ReactNode }) {
 *   return (
 *     <OncewireProvider user={props.userId} getUrl={getUrl}>
 *       {props.children}
 *     </OncewireProvider>
 *   );
 * }
 * ```
 */
export function OncewireProvider(props: ProviderProps): ReactElement {
  if (!("user" in props)) {
    throw new TypeError(
      "OncewireProvider needs the prop `user`, so that it notices when another user signs in",
    );
  }
  const { user, children, ...options } = props;
  checkOptions(options, [
    "getUrl",
    "store",
    "maxOutstanding",
    "protocol",
    "transport",
    "responseTimeoutMs",
  ]);
  const latest = useCurrent(options);
  const [state, setState] = useState<{
    user: typeof user;
    connection: Connection;
  }>();

  useEffect(() => {
    if (user === null || user === undefined) return;
    const client = new OncewireClient({
      ...latest.current,
      getUrl: () => latest.current.getUrl(),
    });
    let isCurrent = true;
    // StrictMode unmounts at once. Closing a client that had started would end
    // the stored session, and drop its requests.
    queueMicrotask(() => {
      if (isCurrent) {
        start(
          client,
          (connection) => isCurrent && setState({ user, connection }),
        );
      }
    });
    return () => {
      isCurrent = false;
      setState(undefined);
      // Nobody is left to tell if the store fails now.
      client.close().catch(() => {});
    };
  }, [user, latest]);

  // The effect runs after the first render for a new user, which must not show
  // the previous user's data.
  const value = state && state.user === user ? state.connection : IDLE;
  return createElement(Context.Provider, { value }, children);
}

/** Starts a client, and reports each of its states. */
function start(
  client: OncewireClient,
  onChange: (connection: Connection) => void,
): void {
  let connection: Connection = { status: "connecting", client };
  const update = (change: Partial<Connection>) => {
    connection = { ...connection, ...change };
    onChange(connection);
  };
  client.on("status", (status) => update({ status }));
  client.on("connected", ({ userId }) => update({ userId, error: undefined }));
  client.on("renewed", () => connection.error && update({ error: undefined }));
  client.on("error", (error) => update({ error }));
  client.start().catch((error) => update({ error }));
  update({});
}

/**
 * Returns the provider's client and its connection status. Use this hook to
 * publish, or to show whether the app is online.
 *
 * @throws `TypeError` outside an {@link OncewireProvider}, as all hooks of this
 * package do.
 *
 * @example
 * ```tsx
 * import { useConnection } from "oncewire-client/react";
 *
 * function Wave() {
 *   const { client, status } = useConnection();
 *   const wave = () => client?.publish("lobby", { text: "hello" });
 *   return <button onClick={wave}>Wave ({status})</button>;
 * }
 * ```
 */
export function useConnection(): Connection {
  const connection = useContext(Context);
  if (!connection) {
    throw new TypeError(
      "the hooks of oncewire-client need an OncewireProvider above them",
    );
  }
  return connection;
}

/** Lets later effects and callbacks use a value without depending on it. */
export function useCurrent<T>(value: T): { readonly current: T } {
  const latest = useRef(value);
  useEffect(() => {
    latest.current = value;
  });
  return latest;
}
