/** One process of an adapter. */
import { startCommand } from "../../sdk/js/support/processes.js";
import { within } from "../../sdk/js/support/waiting.js";

export class Adapter {
  /** True once the world has begun to end it. */
  isStopping = false;
  #child;
  #ended;

  /**
   * Starts `command`, a list of words, in `folder`. Resolves when the process has said hello, which sets `features`.
   * `onEvent` gets its later events.
   */
  static async start(world, command, folder, onEvent) {
    const adapter = new Adapter();
    const onLine = (stream, line) => {
      if (stream === "stderr") return world.note(`  log: ${line}`);
      world.guard(() => {
        const event = JSON.parse(line);
        if (event.event === "hello") adapter.features = event.features;
        else onEvent(event, adapter);
      });
    };
    const [program, ...args] = command;
    const { child, ended } = startCommand(program, args, {
      cwd: folder,
      onLine,
    });
    adapter.#child = child;
    adapter.#ended = ended.then(
      ({ code, signal }) => {
        if (adapter.isStopping && !code) return;
        world.fail(`the adapter has ended with ${code ?? signal}`);
      },
      (error) => world.fail(`the adapter can't be started: ${error.message}`),
    );
    await world.until("the adapter's hello", () => adapter.features);
    return adapter;
  }

  tell(command, fields) {
    this.#child.stdin.write(`${JSON.stringify({ do: command, ...fields })}\n`);
  }

  /** Like `kill`, this waits until all of its events are read. */
  stop(endSession) {
    this.isStopping = true;
    this.tell("stop", { endSession });
    return within("the adapter's stop", this.#ended);
  }

  kill() {
    this.isStopping = true;
    this.#child.kill("SIGKILL");
    return this.#ended;
  }
}
