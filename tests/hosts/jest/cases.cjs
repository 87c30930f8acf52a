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
