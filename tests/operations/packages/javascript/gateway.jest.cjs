const { GatewayError, startGateway } = require("oncewire");

jest.setTimeout(120_000);

test("require, with fake timers", async () => {
  jest.useFakeTimers();
  const gateway = await startGateway();
  await gateway.restart();
  jest.useRealTimers();
  expect((await fetch(`${gateway.endpoint}/api/health`)).status).toBe(200);
  expect(gateway.clientUrl()).toMatch(/^ws:.*\/hubs\/chat\?access_token=/);
  await gateway.stop();
  await expect(gateway.crash()).rejects.toThrow(GatewayError);
});
