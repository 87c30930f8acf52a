"""An official client with its default settings that publishes numbers, for `tests/clients/azure/js/test/retry_guard.test.js`.

The synchronous client is patched, unless `ONCEWIRE_UNPATCHED_PYTHON` is set: see `remove_races`.

Arguments: `sync` or `async`, the client URL, a group, and the number of concurrent calls. Each input line `START END`
publishes that range. It prints `connected` for each new session, `gave up` when a call has failed and is repeated, and
`done` after each range.
"""

import asyncio
import os
import sys
import threading
import types

from azure.messaging.webpubsubclient import WebPubSubClient as SyncClient
from azure.messaging.webpubsubclient import _client
from azure.messaging.webpubsubclient.aio import WebPubSubClient as AsyncClient
from azure.messaging.webpubsubclient.models import _models
from turns import take_turns_only_at_waits


class Signal(threading.Event):
    """Has the methods of a `threading.Condition`, but takes no lock and remembers a notification."""

    notify = threading.Event.set

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass


def remove_races():
    """Removes three races between the threads of the synchronous client 1.1.0. Its frames and retries stay the same.

    - It misses an ack that comes before it waits, and may then repeat a publish that the guard has forgotten.
    - A socket that drops just after an ack can deadlock it. `AckMap.clear` locks the map and then the ack's condition,
      and the sender locks them the other way round.
    - It stops reconnecting if it learns of a failed attempt before that attempt's thread has ended.
    """
    take_turns_only_at_waits()
    replacement = types.SimpleNamespace(**vars(_client.threading))
    replacement.Condition = Signal
    _client.threading = replacement
    _models.threading = replacement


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
        if "ONCEWIRE_UNPATCHED_PYTHON" not in os.environ:
            remove_races()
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
