"""One WebSocket, and when it counts as dead.

The watchdog counts ticks instead of reading a clock. Otherwise it would drop a good
socket whenever the machine wakes from sleep.
"""

import asyncio
import logging
from typing import Any, cast
from urllib.parse import urlsplit

from websockets.asyncio.client import ClientConnection, connect
from websockets.typing import Subprotocol

from .._loopback import is_loopback
from .helpers import divert_records

SUBPROTOCOL = Subprotocol("json.reliable.webpubsub.azure.v1")
PING = b'{"type":"ping"}'
# After this time, the host's next address is tried too, as RFC 8305 recommends.
NEXT_ADDRESS_SECONDS = 0.25
READ_BYTES = 256 * 1024
MAY_BLOCK = "a proxy may block WebSockets"

# The ticks in `response_seconds`.
RESPONSE_TICKS = 5
IDLE_TICKS = 3 * RESPONSE_TICKS
# A gateway that answers pings but no requests may be cut off from its cluster.
ACK_TICKS = 6 * RESPONSE_TICKS
UPLOAD_BYTES_PER_TICK = 10_000
UPLOAD_TICKS_MAX = 6 * RESPONSE_TICKS
PATIENCE_TICKS_MAX = 512 * RESPONSE_TICKS

# At the level DEBUG, the library logs URLs and frames, which have tokens.
_library_log = logging.getLogger("oncewire_client.websockets")
_library_log.setLevel(logging.INFO)
divert_records(_library_log)


class Socket(ClientConnection, asyncio.BufferedProtocol):
    """Has its own buffer. asyncio would allocate a large one for each read, which can
    take three system calls.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.has_received = False
        """Set by any byte, so that a slow download does not count as silence."""
        self._read_buffer = memoryview(bytearray(READ_BYTES))

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._read_buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.has_received = True
        self.data_received(bytes(self._read_buffer[:nbytes]))


async def dial(address: str, seconds: float) -> Socket:
    host = urlsplit(address).hostname or ""
    options: dict[str, Any] = {}
    if address.startswith("wss:") and host.endswith("."):
        # A certificate has the name without the dot.
        options["server_hostname"] = host.rstrip(".")
    is_accepted = False

    def on_accepted(*arguments: Any, **keywords: Any) -> Socket:
        nonlocal is_accepted
        is_accepted = True
        return Socket(*arguments, **keywords)

    connecting = connect(
        address,
        # True stands for the proxy that the environment names.
        proxy=None if is_loopback(host) else True,
        subprotocols=[SUBPROTOCOL],
        open_timeout=seconds,
        happy_eyeballs_delay=NEXT_ADDRESS_SECONDS,
        close_timeout=1,
        # A proxy may answer a WebSocket ping itself, so the watchdog pings in JSON.
        ping_interval=None,
        # If the client refused a large message, each resume would bring it again.
        max_size=None,
        logger=_library_log,
        create_connection=cast(type[Socket], on_accepted),
        **options,
    )
    try:
        return cast(Socket, await connecting)
    except TimeoutError:
        if not is_accepted:
            raise
    raise TimeoutError(
        f"the upgrade got no response: {MAY_BLOCK}, or the gateway is overloaded"
    )


class Watchdog:
    """Tells a dead socket from a slow one.

    On a slow link, a ping can wait behind a large upload, which looks like silence. So
    after a socket is dropped for silence, the next one may be silent for twice as many
    ticks. That is its `patience`, which lasts until a pong shows that the upload is over.
    """

    def __init__(self, socket: Socket, patience: int) -> None:
        self.patience = patience
        self._socket = socket
        self._buffered = 0
        self._pings = 0
        self._pongs = 0
        self._since_ping = 0
        self._since_frame = 0
        self._silent_ticks = 0
        self._unanswered_ticks = 0

    def on_frame(self, kind: str) -> None:
        self._since_frame = 0
        if kind != "pong":
            self._unanswered_ticks = 0
            return
        self._pongs += 1
        self.patience = 0

    def tick(self, awaits_answer: bool, upload_bytes: int) -> bool:
        """Returns whether to ping. Raises TimeoutError if the socket is dead."""
        buffered = self._socket.transport.get_write_buffer_size()
        has_moved = self._socket.has_received or buffered < self._buffered
        self._socket.has_received = False
        self._buffered = buffered
        awaits_pong = self._pings > self._pongs

        is_silent = awaits_pong and not has_moved
        self._silent_ticks = self._silent_ticks + 1 if is_silent else 0
        upload_ticks = min(upload_bytes // UPLOAD_BYTES_PER_TICK, UPLOAD_TICKS_MAX)
        if self._silent_ticks > max(RESPONSE_TICKS, upload_ticks, self.patience):
            self.patience = min(2 * self._silent_ticks, PATIENCE_TICKS_MAX)
            raise TimeoutError("the gateway did not answer a ping")
        if awaits_answer and not awaits_pong:
            self._unanswered_ticks += 1
        if self._unanswered_ticks > ACK_TICKS:
            raise TimeoutError("the gateway did not answer a request")

        # During a long download, only these pings tell the gateway that we are alive.
        self._since_ping += 1
        self._since_frame += 1
        interval = RESPONSE_TICKS if awaits_answer or awaits_pong else IDLE_TICKS
        is_due = self.patience > 0 or self._since_frame >= interval
        if not is_due or self._since_ping < RESPONSE_TICKS:
            return False
        self._since_ping = 0
        self._pings += 1
        return True
