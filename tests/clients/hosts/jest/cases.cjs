/** An application's tests. `load` is `require` or `import`. */
module.exports = (load) => {
  test.each(["json", "protobuf"])("the client in %s", async (protocol) => {
    const { OncewireClient } = await load("oncewire-client");
    const getUrl = () => process.env.CLIENT_URL;
    const client = new OncewireClient({ getUrl, protocol });
    await client.start();
    const name = client.connectionId;
    const group = client.group(name);
    await group.ready;
    // A `Buffer` comes from outside the sandbox.
    await client.publish(name, { binary: Buffer.of(255) });
    const stream = await client.openStream(name);
    await stream.write({ text: "é😀" });
    const messages = group[Symbol.asyncIterator]();
    expect([...(await messages.next()).value.data.binary]).toEqual([255]);
    expect((await messages.next()).value.data).toEqual({ text: "é😀" });
    expect(client.userId).toBe("zoë");
    await client.close();
  });

  test("the server's client", async () => {
    const { Hub } = await load("oncewire-client/server");
    const hub = new Hub("chat");
    // jsdom hides `fetch` and WebCrypto.
    if (globalThis.document) return;
    const { RefusedError } = await load("oncewire-client");
    expect(await hub.publish("room", { binary: Buffer.of(1) })).toEqual({
      duplicate: false,
    });
    await expect(hub.history("room")).rejects.toBeInstanceOf(RefusedError);
  });

  describe("under a fake date", () => {
    afterEach(() => jest.useRealTimers());

    async function setUp() {
      const { OncewireClient } = await load("oncewire-client");
      const { Hub } = await load("oncewire-client/server");
      const hub = new Hub("chat");
      const start = async (getUrl) => {
        const client = new OncewireClient({ getUrl });
        await client.start();
        await client.close();
      };
      return { hub, start, publish: () => hub.publish("room", { text: "" }) };
    }

    // jsdom hides `fetch` and WebCrypto.
    const inNode = globalThis.document ? test.skip : test;
    const NAMES_TIME = /The gateway's time is \d{4}-/;
    const HOUR_MS = 3_600_000;

    inNode("a refusal names the gateway's time", async () => {
      const { hub, start, publish } = await setUp();
      const realMs = Date.now();
      jest.useFakeTimers({ advanceTimers: true, now: realMs - 48 * HOUR_MS });
      await expect(start(() => hub.clientUrl())).rejects.toThrow(NAMES_TIME);
      await expect(publish()).rejects.toThrow(NAMES_TIME);
      jest.setSystemTime(realMs + 48 * HOUR_MS);
      await expect(publish()).rejects.toThrow(NAMES_TIME);
    });

    inNode("the advice of the testing tutorial works", async () => {
      const { hub, start, publish } = await setUp();
      jest.useFakeTimers({ advanceTimers: true, doNotFake: ["Date"], now: 0 });
      await publish();
      const url = await hub.clientUrl();
      for (const now of [0, new Date("2100-01-01")]) {
        jest.useFakeTimers({ advanceTimers: true, now });
        await start(() => url);
      }
    });
  });

  test("the hooks of both entry points find the provider", async () => {
    // The AI SDK needs these, which jsdom hides.
    if (globalThis.document) {
      const { TransformStream, ReadableStream } = await load("node:stream/web");
      const { TextDecoder, TextEncoder } = await load("node:util");
      Object.assign(globalThis, {
        TransformStream,
        ReadableStream,
        TextDecoder,
        TextEncoder,
      });
    }
    const { OncewireProvider, useMessages } = await load(
      "oncewire-client/react",
    );
    const { useOncewireChat } = await load("oncewire-client/ai");
    const { createElement } = await load("react");
    const { renderToString } = await load("react-dom/server.node");
    const Chat = () =>
      `${useMessages("room").isLoading} ${useOncewireChat({ id: "room" }).status}`;
    const props = { user: "ada", getUrl: () => process.env.CLIENT_URL };
    const page = createElement(OncewireProvider, props, createElement(Chat));
    expect(renderToString(page)).toBe("true ready");
  });
};
