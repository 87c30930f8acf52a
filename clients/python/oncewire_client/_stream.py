"""Writes an iterator's chunks as the parts of a stream.

A *feeder* reads the iterator into a buffer. The writer sends one request at a time,
with all that the buffer has by then.
"""

import asyncio
import codecs
import contextlib
import inspect
import json
import logging
import math
from collections.abc import AsyncIterable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from ._errors import OncewireError, StreamEnded
from ._message import encode_data, to_json
from ._rest import Rest, segment
from ._threads import as_ordinary_error, in_callers_thread

if TYPE_CHECKING:
    from ._job import Lease

Chunks = Iterable[Any] | AsyncIterable[Any]

# The most JSON that may wait for the next request. The iterator is not read while the
# buffer is full.
BUFFER_BYTES_MAX = 64 * 1024
# A keepalive's response is also how a silent writer learns of Stop.
KEEPALIVE_SECONDS = 1.0
ABORT_SECONDS_MAX = 5.0
# How long a writer that has ended waits for a blocking iterator, which can't be
# interrupted.
THREAD_SECONDS_MAX = 1.0
# Members see this instead of the exception's text, which may hold secrets.
ABORT_MESSAGE = "The writer failed."

log = logging.getLogger("oncewire_client")


def stream_path(group: str, stream_id: str) -> str:
    return f"groups/{segment(group)}/streams/{segment(stream_id)}"


class StreamWriter:
    """Writes one stream. With a `lease`, it is the answer to that job."""

    def __init__(
        self, rest: Rest, group: str, stream_id: str, lease: "Lease | None" = None
    ) -> None:
        self._rest = rest
        self._path = f"{stream_path(group, stream_id)}/:append"
        self._lease = lease

    async def write(self, chunks: Chunks, metadata: Mapping[str, str] | None) -> bool:
        """Returns True if the stream is complete, and False if it was cancelled."""
        if isinstance(chunks, str | bytes | Mapping) or not isinstance(
            chunks, Iterable | AsyncIterable
        ):
            raise TypeError(
                f"chunks must be an iterator or a list of parts, not {type(chunks).__name__}"
            )
        opening = {"metadata": dict(metadata)} if metadata else {}
        buffer = _Buffer()
        feeder = asyncio.create_task(_feed(buffer, chunks))
        try:
            # A task that is cancelled before its first step would not close the
            # iterator.
            await asyncio.sleep(0)
            is_complete = await self._send_all(buffer, opening)
            if self._lease and not is_complete:
                self._lease.cancelled.set()
            return is_complete
        finally:
            buffer.close()
            if not isinstance(chunks, AsyncIterable):
                await asyncio.wait([feeder], timeout=THREAD_SECONDS_MAX)
            if buffer.is_reading and not feeder.cancelling():
                feeder.cancel()
            await asyncio.wait([feeder])
            # The buffer has passed it on, so asyncio need not log it.
            if not feeder.cancelled():
                feeder.exception()

    async def _send_all(self, buffer: "_Buffer", opening: dict[str, Any]) -> bool:
        try:
            # The stream opens before the iterator begins. So a Stop either finds the
            # stream, or has come before the iterator looks.
            await self._append({"from": 1, **opening})
            buffer.open()
            number = 1
            while True:
                parts, is_last = await buffer.take()
                await self._append({"from": number, "parts": parts, "end": is_last})
                if is_last:
                    return True
                number += len(parts)
        except asyncio.CancelledError:
            # A job's stream ends with its lease.
            if not self._lease:
                await self._abort()
            raise
        except Exception as error:
            # The iterator may fail with the error of some other stream.
            if isinstance(error, StreamEnded) and error is not buffer.failure:
                if error.body.get("error", {}).get("name") == "Cancelled":
                    return False
            elif buffer.is_open:
                await self._abort()
            raise

    async def _append(self, fields: dict[str, Any]) -> None:
        if not self._lease:
            await self._rest.send("POST", self._path, fields)
            return
        # An iterator may have ended early because its worker stops. The gateway would
        # still accept that as a complete answer.
        self._lease.raise_if_lost()
        # A job outlasts any outage, and its lease keeps even a very late retry from
        # opening a second stream.
        await self._rest.send(
            "POST",
            self._path,
            {**fields, **self._lease.fields},
            may_repeat=True,
            retry_seconds=math.inf,
        )

    async def _abort(self) -> None:
        """Tells the members that the writer has failed. If that fails too, the stream
        ends with its lease or its idle timeout.
        """
        with contextlib.suppress(OncewireError, TimeoutError):
            async with asyncio.timeout(ABORT_SECONDS_MAX):
                await self._append({"error": {"message": ABORT_MESSAGE}})
                if self._lease:
                    self._lease.is_aborted = True


class _Buffer:
    """The parts that the feeder has read and the writer has not sent."""

    def __init__(self) -> None:
        self._parts: list[Any] = []
        self._bytes = 0
        # Some models cut text between the halves of a surrogate pair. This joins them,
        # and replaces a half that stays alone.
        self._surrogates = codecs.getincrementaldecoder("utf-16-le")("replace")
        self._has_changed = asyncio.Event()
        self._has_room = asyncio.Event()
        self.is_open = False
        self.is_closed = False
        self.is_reading = True
        self.failure: BaseException | None = None

    def open(self) -> None:
        self.is_open = True
        self._has_room.set()

    async def wait_until_open(self) -> bool:
        """Returns False if the writer has ended first."""
        await self._has_room.wait()
        return not self.is_closed

    async def put(self, chunk: Any) -> bool:
        """Waits for room. Returns False if the writer wants no more."""
        # Let the writer run, even if the iterator never waits.
        await asyncio.sleep(0)
        if isinstance(chunk, str):
            chunk = self._surrogates.decode(chunk.encode("utf-16-le", "surrogatepass"))
        if chunk is None or (isinstance(chunk, str | bytes) and not chunk):
            return not self.is_closed
        part = to_json(encode_data(chunk))
        while (
            self._parts
            and self._bytes + len(part) > BUFFER_BYTES_MAX
            and not self.is_closed
        ):
            self._has_room.clear()
            await self._has_room.wait()
        # This is a copy, because the iterator may change an object that it has yielded.
        self._parts.append(json.loads(part))
        self._bytes += len(part)
        self._has_changed.set()
        return not self.is_closed

    def finish(self, failure: BaseException | None = None) -> None:
        if rest := self._surrogates.decode(b"", final=True):
            self._parts.append(encode_data(rest))
        self.is_reading = False
        self.failure = failure
        self._has_changed.set()

    async def take(self) -> tuple[list[Any], bool]:
        """Returns the parts, and whether they complete the stream. There are none if a
        keepalive is due.

        After the last part of an iterator that has failed, it raises that failure.
        """
        if self.is_reading and not self._parts:
            self._has_changed.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(KEEPALIVE_SECONDS):
                    await self._has_changed.wait()
        if self.failure is not None and not self._parts:
            raise self.failure
        parts = self._parts
        self._parts = []
        self._bytes = 0
        self._has_room.set()
        return parts, not self.is_reading and self.failure is None

    def close(self) -> None:
        self.is_closed = True
        self._has_room.set()


async def _feed(buffer: _Buffer, chunks: Chunks) -> None:
    if isinstance(chunks, AsyncIterable):
        await _feed_async(buffer, chunks)
        return
    loop = asyncio.get_running_loop()
    try:
        await in_callers_thread(lambda: _feed_blocking(buffer, chunks, loop))
    except Exception as error:  # noqa: BLE001
        buffer.finish(error)
    else:
        buffer.finish()


async def _feed_async(buffer: _Buffer, chunks: AsyncIterable[Any]) -> None:
    iterator = None
    try:
        if await buffer.wait_until_open():
            iterator = aiter(chunks)
            async for chunk in iterator:
                if not await buffer.put(chunk):
                    break
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
        buffer.finish(error)
    except BaseException as error:
        buffer.finish(as_ordinary_error(error))
        raise
    else:
        buffer.finish()
    for source in _sources(iterator, chunks):
        try:
            close = getattr(source, "aclose", None) or getattr(source, "close", None)
            if close and inspect.isawaitable(closing := close()):
                await closing
        except Exception:
            log.exception("A stream's iterator could not be closed")


def _feed_blocking(
    buffer: _Buffer, chunks: Iterable[Any], loop: asyncio.AbstractEventLoop
) -> None:
    iterator = None
    try:
        if not asyncio.run_coroutine_threadsafe(
            buffer.wait_until_open(), loop
        ).result():
            return
        iterator = iter(chunks)
        for chunk in iterator:
            if (
                buffer.is_closed
                or not asyncio.run_coroutine_threadsafe(
                    buffer.put(chunk), loop
                ).result()
            ):
                break
    finally:
        for source in _sources(iterator, chunks):
            try:
                if close := getattr(source, "close", None):
                    close()
            except Exception:
                log.exception("A stream's iterator could not be closed")


def _sources(iterator: object, chunks: object) -> list[object]:
    """Returns what must be closed. The response object of an SDK is not its own
    iterator, but holds the connection.
    """
    return [chunks] if iterator is chunks else [iterator, chunks]
