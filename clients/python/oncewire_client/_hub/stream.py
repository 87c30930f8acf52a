"""Writes an iterator's chunks as the parts of a stream.

A *feeder* reads the iterator into a buffer. The writer sends one request at a time,
with all that the buffer has by then.
"""

import asyncio
import concurrent.futures
import contextlib
import math
from collections.abc import Mapping
from typing import Any

from .._errors import LeaseLost, OncewireError, StreamEnded
from .._threads import in_thread, run_blocking
from .blocking_transport import BlockingTransport
from .lease import Lease, State, reason_of
from .rest import Rest, segment
from .stream_buffer import Buffer
from .stream_feeder import Source, check_source, feed_in_this_thread, feeding

# The most JSON that one request has, unless a single part is larger. The iterator is
# not read while this much is unacknowledged.
BUFFER_BYTES_MAX = 64 * 1024
# A keepalive's response is also how a silent writer learns of Stop.
KEEPALIVE_SECONDS = 1.0
ABORT_SECONDS_MAX = 5.0
# Giving up an open stream would waste all that was written, so it waits longer than a call.
OPEN_RETRY_SECONDS_MIN = 60
# Members see this instead of the exception's text, which may hold secrets.
ABORT_MESSAGE = "The writer failed."


def stream_path(group: str, stream_id: str) -> str:
    return f"groups/{segment(group)}/streams/{segment(stream_id)}"


class StreamWriter:
    """Writes one stream. With a `lease`, it is the answer to that job."""

    def __init__(
        self,
        rest: Rest,
        group: str,
        stream_id: str,
        metadata: Mapping[str, str] | None,
        lease: Lease | None = None,
    ) -> None:
        self._rest = rest
        self._path = f"{stream_path(group, stream_id)}/:append"
        self._opening = {"metadata": dict(metadata)} if metadata else {}
        self._lease = lease
        self._buffer = Buffer(BUFFER_BYTES_MAX)

    async def write(self, source: Source) -> bool:
        """Returns True if the stream is complete, and False if it was cancelled, or its
        job was given back.
        """
        check_source(source)
        if isinstance(self._rest.transport, BlockingTransport):
            return self._write_blocking(source)
        async with feeding(self._buffer, source):
            return await self._send()

    def _write_blocking(self, source: Source) -> bool:
        """Reads the iterator in the caller's thread, as a database cursor requires."""
        sending = in_thread(lambda: run_blocking(self._send()))
        try:
            feed_in_this_thread(self._buffer, source)
            return sending.result()
        except BaseException as error:
            # After an interruption, such as Ctrl-C, the stream is still open.
            self._buffer.finish(error)
            concurrent.futures.wait([sending], ABORT_SECONDS_MAX)
            raise

    async def _send(self) -> bool:
        try:
            if not self._lease:
                return await self._send_all()
            with self._lease.streaming():
                is_complete = await self._send_all()
            if not is_complete:
                self._lease.cancelled.set()
            return is_complete
        finally:
            self._buffer.close()

    async def _send_all(self) -> bool:
        buffer = self._buffer
        try:
            # The iterator begins only in an open stream, so that no model is asked for
            # an answer that was stopped before.
            await self._append({"from": 1, **self._opening})
            buffer.open()
            number = 1
            while True:
                await self._rest.transport.wait(buffer.news(), KEEPALIVE_SECONDS)
                if self._lease and self._lease.state is State.SETTLED:
                    return False
                parts, is_last = buffer.take()
                await self._append({"from": number, "parts": parts, "end": is_last})
                if is_last:
                    return True
                buffer.acknowledge()
                number += len(parts)
        except asyncio.CancelledError:
            # A job's stream ends with its lease.
            if not self._lease:
                await self._abort()
            raise
        except Exception as error:
            # The iterator may fail with the error of some other stream.
            is_own = error is not buffer.failure
            if is_own and self._is_stop(error):
                return False
            if buffer.is_open and not (is_own and isinstance(error, StreamEnded)):
                if self._lease and not self._lease.is_taken:
                    await self._lease.leave_reason(self._rest, reason_of(error))
                await self._abort()
            raise

    def _is_stop(self, error: Exception) -> bool:
        """Tells whether a request has failed because of Stop, or because the handler
        has given the job back meanwhile.
        """
        if self._lease and self._lease.state in (State.SETTLING, State.SETTLED):
            return isinstance(error, StreamEnded | LeaseLost)
        if not isinstance(error, StreamEnded):
            return False
        return bool(error.body.get("error", {}).get("name") == "Cancelled")

    async def _append(self, fields: dict[str, Any], **limits: Any) -> None:
        if not self._lease:
            if self._buffer.is_open:
                seconds = max(self._rest.retry_seconds, OPEN_RETRY_SECONDS_MIN)
                limits.setdefault("retry_seconds", seconds)
            await self._rest.send("POST", self._path, fields, **limits)
            return
        # An iterator may have ended early because its worker stops. The gateway would
        # still accept that as a complete answer.
        self._lease.raise_if_taken()
        # A job outlasts any outage, and its lease keeps even a very late retry from
        # opening a second stream.
        limits.setdefault("retry_seconds", math.inf)
        await self._rest.send(
            "POST",
            self._path,
            {**fields, **self._lease.fields},
            may_repeat=True,
            give_up=self._lease.is_revoked,
            **limits,
        )

    async def _abort(self) -> None:
        """Tells the members that the writer has failed. If that fails too, the stream
        ends with its lease or its idle timeout.
        """
        with contextlib.suppress(OncewireError):
            await self._append(
                {"error": {"message": ABORT_MESSAGE}},
                retry_seconds=ABORT_SECONDS_MAX,
                response_seconds=ABORT_SECONDS_MAX,
            )
            if self._lease:
                self._lease.is_aborted = True
