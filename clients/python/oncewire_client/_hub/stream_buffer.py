"""The parts of a stream that its feeder has read and the gateway has not stored."""

import asyncio
import codecs
import collections
import json
import threading
from concurrent.futures import Future
from typing import Any

from .._message import BINARY, encode_data, to_json
from .._threads import pending


class Buffer:
    """A bounded queue of parts, from a stream's feeder to its writer.

    Either side may be a thread or a task, so each waits for a future.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.is_open = False
        self.is_closed = False
        self.is_reading = True
        self.failure: BaseException | None = None
        self.closed: Future[None] = pending()
        self._room: Future[None] = pending()
        self._news: Future[None] = pending()
        self._lock = threading.Lock()
        # The parts are JSON, because the iterator may change an object that it has
        # yielded.
        self._parts: collections.deque[bytes] = collections.deque()
        self._bytes = 0
        self._taken_bytes = 0
        # Some models cut text between the halves of a surrogate pair. This joins them,
        # and replaces a half that stays alone.
        self._surrogates = codecs.getincrementaldecoder("utf-16-le")("replace")

    # The feeder's side.

    def room(self) -> Future[None]:
        """Returns a future that is done once the stream is open and the buffer is not
        full, or the buffer is closed.
        """
        with self._lock:
            self._room = pending()
            self._notify()
            return self._room

    def put(self, chunk: Any) -> None:
        if isinstance(chunk, str):
            chunk = self._surrogates.decode(chunk.encode("utf-16-le", "surrogatepass"))
        if chunk is None or (isinstance(chunk, (str, *BINARY)) and not chunk):
            return
        part = to_json(encode_data(chunk))
        with self._lock:
            self._append(part)
            self._notify()

    def finish(self, failure: BaseException | None = None) -> None:
        with self._lock:
            if rest := self._surrogates.decode(b"", final=True):
                self._append(to_json(encode_data(rest)))
            self.is_reading = False
            self.failure = None if failure is None else _as_ordinary_error(failure)
            self._notify()

    # The writer's side.

    def open(self) -> None:
        with self._lock:
            self.is_open = True
            self._notify()

    def news(self) -> Future[None]:
        """Returns a future that is done once there is a part, or the feeder has ended."""
        with self._lock:
            self._news = pending()
            self._notify()
            return self._news

    def take(self) -> tuple[list[Any], bool]:
        """Returns the next parts, if any, and whether they complete the stream.

        After the last part of an iterator that has failed, it raises that failure.
        """
        with self._lock:
            if self.failure is not None and not self._parts:
                raise self.failure
            parts: list[Any] = []
            while self._parts:
                size = len(self._parts[0])
                if parts and self._taken_bytes + size > self._bytes_max:
                    break
                self._taken_bytes += size
                parts.append(json.loads(self._parts.popleft()))
            is_drained = not self.is_reading and not self._parts
            return parts, is_drained and self.failure is None

    def acknowledge(self) -> None:
        """Frees the room of the parts that were taken."""
        with self._lock:
            self._bytes -= self._taken_bytes
            self._taken_bytes = 0
            self._notify()

    def close(self) -> None:
        with self._lock:
            self.is_closed = True
            self._notify()

    def _append(self, part: bytes) -> None:
        self._parts.append(part)
        self._bytes += len(part)

    def _notify(self) -> None:
        if self.is_closed:
            _resolve(self.closed)
        if self.is_closed or (self.is_open and self._bytes < self._bytes_max):
            _resolve(self._room)
        if self._parts or not self.is_reading:
            _resolve(self._news)


def _resolve(future: Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _as_ordinary_error(error: BaseException) -> BaseException:
    """Wraps an error such as SystemExit, so that the writer aborts its stream for it."""
    if isinstance(error, Exception | asyncio.CancelledError):
        return error
    wrapper = RuntimeError(f"the application raised {type(error).__name__}")
    wrapper.__cause__ = error
    return wrapper
