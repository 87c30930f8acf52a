/**
 * Runs the code of the README and of docs/, cut out of its page and pasted into an empty folder. The files in samples/
 * run in this one process, so that the last test knows which blocks they have left out.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { page, pages } from "../tools/js/pages.js";

import "./samples/azure_sdks.js";
import "./samples/clients.js";
import "./samples/command_line.js";
import "./samples/event_handlers.js";
import "./samples/job_queues.js";
import "./samples/operations.js";
import "./samples/publishing.js";
import "./samples/readme.js";
import "./samples/reference.js";

const README = page("README.md");
const TLS = page("docs/operations/tls.md");

test("every code block is tested; tests/README.md has the rules", () => {
  // backups.test.js, hubs.test.js, dotnet/, generated/, tests/operations/packages and tests/browser check the same for their pages.
  const elsewhere = [
    page("docs/clients/oncewire-python.md"),
    page("docs/clients/oncewire-python-devices.md"),
    page("docs/tutorials/job-queue.md"),
    page("docs/tutorials/devices.md"),
    page("docs/clients/azure-dotnet.md"),
    page("docs/clients/azure-go.md"),
    page("docs/clients/azure-java.md"),
    page("docs/tutorials/testing.md"),
    page("docs/guides/sse.md"),
    page("docs/basics/faq.md"),
    page("docs/guides/live-data.md"),
    page("docs/guides/dashboards.md"),
    page("docs/tutorials/chat-room.md"),
    page("docs/tutorials/notifications.md"),
    page("docs/tutorials/plain-page.md"),
    page("docs/clients/oncewire-react.md"),
    page("docs/clients/oncewire-server.md"),
    page("docs/basics/quickstart.md"),
    page("docs/basics/send-messages.md"),
    page("docs/guides/hub-per-customer.md"),
    page("docs/basics/authentication.md"),
    page("docs/operations/backups.md"),
  ];
  // tests/browser/test/readme.test.js runs these two.
  README.block("js", "express");
  README.block("js", "OncewireClient");
  // tests/operations/test/certbot.test.js runs this one.
  TLS.block("sh", "certbot");
  elsewhere.push(page("docs/tutorials/ai-chat.md"));
  elsewhere.push(page("docs/tutorials/order-tracking.md"));
  assert.deepEqual(
    pages
      .filter((one) => !elsewhere.includes(one))
      .flatMap((one) => one.leftOut()),
    [],
  );
});
