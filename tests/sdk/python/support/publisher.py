"""An official client with its default settings that publishes numbers, for `tests/sdk/js/test/retry_guard.test.js`.

Arguments: `sync` or `async`, the client URL, a group, and the number of concurrent calls. Each input line `START END`
publishes that range. It prints `connected` for each new session, `gave up` when a call has failed and is repeated, and
`done` after each range.
"""

import asyncio
import os
import sys

from azure.messaging.webpubsubclient import WebPubSubClient as SyncClient
from azure.messaging.webpubsubclient.aio import WebPubSubClient as AsyncClient


def say(line):
    """Writes a line to the parent process."""
    os.write(1, f"{line}\n".encode())


async def main():
    """Runs until the end of the input."""
    kind, url, group, lanes = sys.argv[1:]
    lanes = int(lanes)

    async def on_connected(_):
        say("connected")

    if kind == "sync":
        client = SyncClient(url)
        client.subscribe("connected", lambda _: say("connected"))
        call = asyncio.to_thread
    else:
        client = AsyncClient(url)
        await client.subscribe("connected", on_connected)

        def call(method, *arguments, **options):
            return method(*arguments, **options)

    async def publish(numbers):
        for number in numbers:
            while True:
                try:
                    # The SDK leaves `no_echo` out of its retries, and the guard must recognise them anyway.
                    await call(
                        client.send_to_group, group, str(number), "text", no_echo=True
                    )
                    break
                except Exception:  # noqa: BLE001
                    say("gave up")

    await call(client.open)
    while line := await asyncio.to_thread(sys.stdin.readline):
        start, end = map(int, line.split())
        await asyncio.gather(
            *(publish(range(start + lane, end, lanes)) for lane in range(lanes))
        )
        say("done")
    # The client may be waiting for a gateway that has ended.
    os._exit(0)


asyncio.run(main())
