import { GatewayError, startGateway } from "oncewire";
import { expect, test, vi } from "vitest";

test("import, with fake timers", { timeout: 120_000 }, async () => {
  vi.useFakeTimers();
  const gateway = await startGateway();
  await gateway.restart();
  vi.useRealTimers();
  expect((await fetch(`${gateway.endpoint}/api/health`)).status).toBe(200);
  await gateway.stop();
  await expect(gateway.crash()).rejects.toThrow(GatewayError);
});
