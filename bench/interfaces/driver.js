// What our operations and the peers' share, in Node.js and in a browser. `Driver` in
// programs.py gives them their orders.

/**
 * @typedef {{ data: object, atOnce: number } & Record<Setting, string>} Task
 * @typedef {"operation" | "group" | "url" | "connectionString" | "token" | "api" | "key"} Setting
 * @typedef {(count: number) => Promise<number>} Round Returns how many operations failed.
 */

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
          await call();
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
    const body = JSON.stringify(result);
    const response = await fetch(url, { method: "POST", body });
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
