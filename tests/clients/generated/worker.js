/**
 * The workers with a generated client that the guides for Go and Java show.
 */
import { KEY_OF_DEV } from "../../tools/js/reader.js";
import { fetchRest } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";

/** Runs a guide's commands, which publish a job and start the worker, and waits until that has completed the job. */
export async function runWorker(reader, commands) {
  const worker = reader.run(commands);
  await worker.printed(/^invoice for order 17$/);
  await until("the job's completion", async () => {
    const { body } = await fetchRest(
      { endpoint: `http://127.0.0.1:${reader.port}` },
      "GET",
      "chat/subscriptions/invoices",
      { key: KEY_OF_DEV },
    );
    return body.completed === 1;
  });
  worker.stop();
}
