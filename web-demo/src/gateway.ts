/**
 * The gateway's demo routes: access tokens, its state, and faults on sockets.
 */

/** The hub of the demo page. */
export interface Negotiated {
  url: string;
  hub: string;
  userId: string;
}

export interface GatewayStatus {
  /** Differs after each start of the process. */
  boot: string;
  /** The process id, as the log has it. */
  process: number;
  store: "disk" | "memory" | "nats";
  durability: "sync" | "os" | "memory";
  canRestart: boolean;
  version: string;
  /** The gateway's name, in a cluster. */
  node: string | null;
  /** Of the sessions that were asked about, those whose socket this gateway has. */
  sockets: string[];
}

/** How often a request is made until the balancer of a cluster has picked the gateway that has a socket. */
const TRIES_IN_CLUSTER_MAX = 60;

/** Whether the last status came from a gateway of a cluster. */
let isCluster = false;

export type SocketFault = "cut" | "stall" | "lose-next-ack";

export async function negotiate(user: string): Promise<Negotiated> {
  const response = await post("demo/negotiate", { user });
  return response.json();
}

export async function gatewayStatus(sessions: string[]): Promise<GatewayStatus> {
  const response = await fetch(routeUrl(`demo/status?sessions=${encodeURIComponent(sessions.join())}`), { cache: "no-store" });
  if (!response.ok) throw new Error(`the gateway answered ${response.status}`);
  const status: GatewayStatus = await response.json();
  isCluster = status.node !== null;
  return status;
}

/** Strikes the socket of a session. `milliseconds` is how long a stall lasts. */
export async function strike(fault: SocketFault, connectionId: string, milliseconds?: number): Promise<void> {
  await post(`demo/faults/${fault}`, { connectionId, ...(milliseconds !== undefined && { milliseconds }) });
}

/** Kills the gateway's process, in a cluster the one with this session's socket; its supervisor starts it again. */
export async function restartGateway(connectionId?: string): Promise<void> {
  await post("demo/restart", { connectionId });
}

/** The routes are beside the page, also where that is under a path of its host. */
function routeUrl(path: string): URL {
  return new URL(path, document.baseURI);
}

async function post(path: string, body: object): Promise<Response> {
  const headers = { "content-type": "application/json" };
  for (let tries = 1; ; tries++) {
    const response = await fetch(routeUrl(path), { method: "POST", headers, body: JSON.stringify(body) });
    if (response.ok) return response;
    const mayBeElsewhere = isCluster && response.status === 404 && tries < TRIES_IN_CLUSTER_MAX;
    if (!mayBeElsewhere) throw new Error(`the gateway answered ${response.status}`);
  }
}
