// What our operations and the peers' share, in Node.js and in a browser. `Driver` in
// programs.py gives them their orders.

/**
 * @typedef {{ data: object, atOnce: number, transport: Transport } & Record<Setting, string>} Task
 * @typedef {"websocket" | "http"} Transport
 * @typedef {"operation" | "group" | "url" | "connectionString" | "token" | "api" | "key"} Setting
 * @typedef {(count: number) => Promise<number>} Round Returns how many operations failed.
 */

/**
 * What a round over HTTP records. Other rounds save that CPU time.
 * @typedef {object} Trace
 * @property {number} requests The client's HTTP requests.
 * @property {number[]} durations The seconds that each call took.
 * @property {number[]} arrivals The time of each received message, in seconds since 1970.
 */

/** @returns {Trace} */
function emptyTrace() {
  return { requests: 0, durations: [], arrivals: [] };
}

let trace = emptyTrace();

function nowSeconds() {
  return (performance.timeOrigin + performance.now()) / 1000;
}

const uncountedFetch = fetch;
globalThis.fetch = (input, options) => {
  trace.requests += 1;
  return uncountedFetch(input, options);
};

/** @param {() => Promise<unknown>} call */
async function timed(call) {
  const started = nowSeconds();
  try {
    await call();
  } finally {
    trace.durations.push(nowSeconds() - started);
  }
}

/** @param {Task} task */
export function bytesOf(task) {
  return new TextEncoder().encode(JSON.stringify(task.data));
}

/**
 * @param {Task} task
 * @param {() => Promise<unknown>} call
 * @returns {Round}
 */
export function inLanes(task, call) {
  return async (count) => {
    let failures = 0;
    async function lane() {
      while (count-- > 0) {
        try {
          await (task.transport === "http" ? timed(call) : call());
        } catch {
          failures += 1;
        }
      }
    }
    await Promise.all(Array.from({ length: task.atOnce }, lane));
    return failures;
  };
}

/**
 * Counts messages or jobs. It compares only a round's last one, because that takes CPU
 * time too.
 * @param {Task} task
 * @returns {{ add: (data: unknown) => void, run: Round }}
 */
export function createInbox(task) {
  const expected = JSON.stringify(task.data);
  let missing = 0;
  /** @type {unknown} */
  let last;
  let wake = () => {};
  return {
    add(data) {
      if (task.transport === "http") trace.arrivals.push(nowSeconds());
      last = data;
      missing -= 1;
      if (missing === 0) wake();
    },
    async run(count) {
      missing += count;
      if (missing > 0) await new Promise((done) => (wake = () => done(null)));
      const text =
        last instanceof Uint8Array
          ? new TextDecoder().decode(last)
          : JSON.stringify(last);
      if (missing < 0 || text !== expected) {
        throw new Error("a message has arrived twice, or with other data");
      }
      return 0;
    },
  };
}

/**
 * Follows the runner's orders until it is killed.
 * @param {string} url
 * @param {Record<string, (task: Task) => Round | Promise<Round>>} operations
 */
export async function drive(url, operations) {
  /** @param {object} result */
  async function post(result) {
    const body = JSON.stringify({ ...result, trace });
    trace = emptyTrace();
    const response = await uncountedFetch(url, { method: "POST", body });
    return response.json();
  }

  let failures = 0;
  try {
    const task = await post({ failures });
    const run = await operations[task.operation](task);
    for (;;) {
      const count = await post({ failures });
      failures = await run(count);
    }
  } catch (error) {
    await post({ error: String(error) });
  }
}
