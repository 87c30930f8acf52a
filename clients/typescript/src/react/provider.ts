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
 * The client's options are read when a client is made. Only `getUrl` is always
 * the latest.
 */
export interface ProviderProps extends Omit<
  ClientOptions,
  "acknowledge" | "watermark"
> {
  /**
   * Who is signed in. Each value gets a client of its own, and `null` or
   * `undefined` gets none. Without accounts, give any constant.
   */
  user: string | number | null | undefined;
  children?: ReactNode;
}

/** The result of `useConnection`. */
export interface Connection {
  /** `idle` on the server, in the first render, and without a user. */
  readonly status: Status;
  /** Absent while the status is `idle`. */
  readonly client?: OncewireClient;
  /** The user of the session, once it has connected. */
  readonly userId?: string;
  /**
   * The client's last failure, such as that of `getUrl`. It is cleared when the
   * client connects or renews its token. After an `AccessDeniedError`, the status
   * is `closed`.
   */
  readonly error?: Error;
}

const IDLE: Connection = { status: "idle" };

const Context = createContext<Connection | undefined>(undefined);

/**
 * Connects while it is mounted and has a user. Throws a `TypeError` without the
 * prop `user`, or with an unknown one.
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
 * Returns the client and its state. Throws a `TypeError` outside an
 * `OncewireProvider`, as all hooks do.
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
