/**
 * The client for the gateway's demo routes: access tokens, queues, status and
 * fault injection.
 */

/** The response to `negotiate`: a client URL for the demo's hub. */
export interface NegotiateResponse {
  url: string;
  hub: string;
  userId: string;
  /** The most messages that a session's outbox holds in that hub. */
  outboxMessagesMax: number;
  /** How long the hub keeps a session that has no socket. */
  retentionSeconds: number;
}

/**
 * A subscription that takes the group of the same name, and a client URL whose
 * sessions may work on it.
 */
export interface Queue {
  name: string;
  url: string;
}

export interface GatewayStatus {
  /** An id that changes with each start of the process. */
  boot: string;
  /** The process id. */
  process: number;
  store: "disk" | "memory" | "nats";
  durability: "sync" | "os" | "memory";
  canRestart: boolean;
  version: string;
  /** The gateway's name, in a cluster. */
  node: string | null;
  /** The queried sessions whose socket is on this gateway. */
  sockets: string[];
}

/** The URLs of other pages. One that this browser can't open is null. */
export interface GatewayLinks {
  admin: string | null;
  /** The start page of the documentation, on the repository's site. */
  docs: string | null;
}

/**
 * The maximum number of attempts to reach, through a cluster's load balancer,
 * the gateway that has a given socket.
 */
const CLUSTER_ATTEMPTS_MAX = 60;

/** True if the last status came from a gateway in a cluster. */
let isCluster = false;

export type SocketFault = "cut" | "stall" | "lose-next-ack";

export interface NegotiateOptions {
  /** Selects one of the two hubs that compare the retry guard. */
  retryGuard?: boolean;
  /** Selects the hub with small limits. Only its groups `kept.*` have history. */
  small?: boolean;
}

class OfflineError extends Error {}

/** Gets a client URL. */
export async function negotiate(
  user: string,
  options: NegotiateOptions = {},
): Promise<NegotiateResponse> {
  try {
    return await (await post("demo/negotiate", { user, ...options })).json();
  } catch (cause) {
    throw new OfflineError("the gateway gave no client URL", { cause });
  }
}

/**
 * Creates a subscription that nobody else knows. It lasts for at least five
 * minutes.
 */
export async function createQueue(): Promise<Queue> {
  return (await post("demo/queue", {})).json();
}

/**
 * Reports a client's error, except that of `negotiate`, which is expected while
 * the gateway is down.
 */
export function reportUnlessOffline(error: Error): void {
  if (!(error instanceof OfflineError)) reportError(error);
}

export async function gatewayStatus(
  sessions: string[],
): Promise<GatewayStatus> {
  const status = await get<GatewayStatus>(
    `demo/status?sessions=${encodeURIComponent(sessions.join())}`,
  );
  isCluster = status.node !== null;
  return status;
}

/**
 * Returns the number of messages in a session's outbox, or null if the session
 * has ended.
 */
export async function outboxLevel(
  connectionId: string,
): Promise<number | null> {
  const { messages } = await get<{ messages: number | null }>(
    `demo/outbox?session=${encodeURIComponent(connectionId)}`,
  );
  return messages;
}

export function gatewayLinks(): Promise<GatewayLinks> {
  return get("demo/links");
}

/**
 * Injects a fault into a session's socket. `milliseconds` is the duration of a
 * stall.
 */
export async function injectFault(
  fault: SocketFault,
  connectionId: string,
  milliseconds?: number,
): Promise<void> {
  await post(`demo/faults/${fault}`, {
    connectionId,
    ...(milliseconds !== undefined && { milliseconds }),
  });
}

/**
 * Kills the gateway's process, which its supervisor then restarts. In a
 * cluster, kills the one with this session's socket.
 */
export async function restartGateway(connectionId?: string): Promise<void> {
  await post("demo/restart", { connectionId });
}

/**
 * Resolves a route relative to the page, which may be served under a path
 * prefix.
 */
function routeUrl(path: string): URL {
  return new URL(path, document.baseURI);
}

async function get<Body>(path: string): Promise<Body> {
  const response = await fetch(routeUrl(path), { cache: "no-store" });
  if (!response.ok) {
    throw new Error(`the gateway responded with ${response.status}`);
  }
  return response.json();
}

async function post(path: string, body: object): Promise<Response> {
  const headers = { "content-type": "application/json" };
  for (let attempts = 1; ; attempts++) {
    const response = await fetch(routeUrl(path), {
      method: "POST",
      cache: "no-store",
      headers,
      body: JSON.stringify(body),
    });
    if (response.ok) return response;
    const shouldRetry =
      isCluster && response.status === 404 && attempts < CLUSTER_ATTEMPTS_MAX;
    if (shouldRetry) continue;
    // A proxy's response need not be JSON.
    const refusal: { error?: string } = await response.json().catch(() => ({}));
    throw new Error(
      refusal.error ?? `the gateway responded with ${response.status}`,
    );
  }
}
