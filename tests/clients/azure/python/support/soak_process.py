"""An official client in `oncewire-soak --cluster`. Arguments: which client, URL, hub, group.

`tests/faults/soak/src/cluster/official.rs` says what it reads and writes.
"""

import asyncio
import json
import os
import sys
import threading

from .clients import CLIENTS, NO_RETRIES
from .history import Recorder


class Output:
    """A history that goes to the standard output."""

    def __init__(self):
        self._lock = threading.Lock()

    def push(self, **event):
        """Writes one line. Ends the process when nobody reads any more."""
        with self._lock:
            try:
                print(json.dumps(event), flush=True)
            except BrokenPipeError:
                os._exit(0)


async def main():
    """Runs until the end of the input."""
    kind, url, hub, group = sys.argv[1:]
    client = CLIENTS[kind](lambda: url, start_timeout=30.0, **NO_RETRIES)
    recorder = Recorder(Output(), client, hub)
    ack_id = 1
    await client.open()
    await recorder.join(group, ack_id)
    while line := await asyncio.to_thread(sys.stdin.readline):
        ack_id += 1
        await recorder.send(group, line.strip(), ack_id)
    # The client's threads may still be trying to reach a gateway.
    os._exit(0)


asyncio.run(main())
