"""Readers, which take messages from the store, and never from the socket."""

import inspect
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Self, TypeVar

from .._errors import Closed, Refused, StoreError
from .._message import MESSAGE_ID_KEY
from .._threads import blocking, run_blocking
from .answer import Answer
from .caller import Caller, deadline_after
from .inbox import DIRECT, Entry
from .wire import Frame, parse_message

T = TypeVar("T")
OnGap = Callable[[], object]

# A reader syncs its progress before it returns the next message. Only a handler that is
# quicker than this, and so has hardly done anything lasting, shares a later sync.
QUICK_HANDLER_SECONDS = 0.001


class Content:
    def __init__(self, fields: Frame) -> None:
        self.data: Any = fields["data"]
        """A `str` for text, `bytes` for binary and protobuf, or else the parsed JSON."""
        self.group: str | None = fields.get("group")
        self.user: str | None = fields.get("fromUserId")
        """The user of the client that it came from. It is None for a server's message."""
        self.metadata: dict[str, str] = fields.get("metadata", {})
        self.message_id: str | None = self.metadata.get(MESSAGE_ID_KEY)


class BlockingContent(Content):
    """Wraps a message whose methods are `async`, and has the same attributes."""

    def __init__(self, message: Content) -> None:
        vars(self).update(vars(message))
        self._async = message


class AsyncReceivedMessage(Content):
    """A message from an `AsyncReader`."""

    def __init__(self, caller: Caller, entry: Entry, fields: Frame) -> None:
        super().__init__(fields)
        self.key = entry.key
        """The same whenever this message comes again. No other message has it."""
        self._caller = caller
        self._entry = entry

    async def processed(self) -> None:
        """Once this returns, the message won't come again, even after a power cut."""
        session = self._caller.engine.session
        await self._caller.call(lambda: session.inbox.remove(self._entry))


class ReceivedMessage(BlockingContent):
    """A message from a `Reader`."""

    key: str
    processed = blocking(AsyncReceivedMessage.processed)


class AsyncReader:
    """The messages of one group, or those that were sent to no group.

    A message is processed when you ask for the next one. If a loop ends before that,
    the next loop or reader begins with the same message.
    """

    def __init__(
        self,
        caller: Caller,
        readers: "weakref.WeakValueDictionary[str, AsyncReader]",
        name: str,
        on_gap: OnGap | None,
        join: Callable[[], None] = lambda: None,
    ) -> None:
        self.gaps = 0
        """How often this reader has come to a place where messages may be missing."""
        self._caller = caller
        self._session = caller.engine.session
        self._readers = readers
        self._name = name
        self._on_gap = on_gap
        self._in_hand: Entry | None = None
        self._processed: Entry | None = None
        """It outlasts a cancelled call, which may not have removed it yet."""
        self._quick_until = 0.0
        self._join = join
        self._is_closed = False
        self._is_reading = False
        self._claim()
        caller.engine.post(self._session.on_reader)
        self._opening: Answer[None] | None = caller.engine.submit(join)

    async def get(self, timeout: float | None = None) -> AsyncReceivedMessage:
        """Marks the previous message as processed, and returns the next.

        Raises TimeoutError after `timeout` seconds. Once no message is left, it raises
        Refused if the gateway has refused the join.
        """
        message = await self._next(timeout)
        self._quick_until = time.monotonic() + QUICK_HANDLER_SECONDS
        return message

    async def joined(self, timeout: float | None = None) -> None:
        """Waits until the gateway has answered the join. Raises Refused or TimeoutError."""

        def is_joined() -> bool:
            self._session.groups.raise_if_refused(self._name)
            return self._session.groups.is_joined(self._name)

        await self._until(is_joined, deadline_after(timeout))

    async def leave(self) -> None:
        """Closes the reader, leaves its group, and forgets its place and its messages."""
        if self._name == DIRECT:
            raise RuntimeError("messages() has no group to leave")
        self._claim()
        await self._caller.call(lambda: self._session.groups.leave(self._name))
        self.close()

    def close(self) -> None:
        """Ends the reader's loop. The group's messages wait for the next reader."""
        self._is_closed = True
        self._release()
        self._caller.engine.post(lambda: self._session.inbox.wake(self._name))

    def __aiter__(self) -> AsyncIterator[AsyncReceivedMessage]:
        return _AsyncLoop(self)

    async def __anext__(self) -> AsyncReceivedMessage:
        try:
            return await self.get()
        except Closed:
            raise StopAsyncIteration from None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def _next(self, timeout: float | None) -> AsyncReceivedMessage:
        if self._is_closed:
            raise Closed("The reader is closed.")
        if self._is_reading:
            raise RuntimeError("another thread or task is waiting on this reader")
        self._claim()
        deadline = deadline_after(timeout)
        try:
            self._is_reading = True
            while True:
                self._processed = self._in_hand or self._processed
                entry = await self._until(self._take, deadline)
                # A damaged message is a gap too.
                fields = parse_message(entry.frame)
                if fields is None:
                    await self._report_gap()
                self._in_hand = entry
                if fields is not None:
                    return AsyncReceivedMessage(self._caller, entry, fields)
        finally:
            self._is_reading = False

    def _take(self) -> Entry | None:
        if self._processed:
            self._session.inbox.remove(self._processed)
        if not self._session.groups.is_readable(self._name):
            return None
        entry = self._session.inbox.first(self._name)
        if entry is None:
            self._session.groups.raise_if_refused(self._name)
        return entry

    async def _until(self, look: Callable[[], T | None], deadline: float) -> T:
        """Returns the first true result of `look`, which it calls after each change."""
        engine = self._caller.engine

        # Without the quotes, Python would build this type for each message.
        def look_or_watch() -> "T | Answer[None]":
            # The watch begins first, because a signal handler can let a step run here.
            watchers = self._session.inbox.watchers
            change = watchers.get(self._name)
            if change is None or change.is_given:
                change = watchers[self._name] = engine.expect()
            if self._is_closed:
                raise Closed("The reader is closed.")
            return look() or change

        must_sync = engine.is_durable and time.monotonic() > self._quick_until
        while True:
            try:
                if self._opening:
                    await self._caller.wait(self._opening)
                    self._opening = None
                call = self._caller.call if must_sync else self._caller.call_directly
                result = await call(look_or_watch)
                if not isinstance(result, Answer):
                    return result
                must_sync = False
                await self._caller.wait(result, deadline)
            except Refused:
                # The application may now ask for the group again, with a new reader.
                self._release()
                raise
            except StoreError as error:
                # A reader waits for a full disk as it does for the network.
                self._opening = engine.submit(self._join)
                if time.monotonic() > deadline:
                    raise TimeoutError from error

    async def _report_gap(self) -> None:
        self._session.warn_of_gap(self._name)
        self.gaps += 1
        if self._on_gap and inspect.isawaitable(result := self._on_gap()):
            await result

    def _claim(self) -> None:
        if self._readers.setdefault(self._name, self) is not self:
            raise RuntimeError(f"{self._name or 'messages()'} already has a reader")

    def _release(self) -> None:
        self._in_hand = None
        if self._readers.get(self._name) is self:
            self._readers.pop(self._name, None)


class _AsyncLoop(AsyncIterator[AsyncReceivedMessage]):
    """Frees the group at a `break`. An async generator would do so only later."""

    def __init__(self, reader: AsyncReader) -> None:
        self._reader = reader
        weakref.finalize(self, reader._release)

    async def __anext__(self) -> AsyncReceivedMessage:
        try:
            return await anext(self._reader)
        except BaseException:
            self._reader._release()
            raise


class Reader:
    """The blocking form of `AsyncReader`."""

    def __init__(self, reader: AsyncReader) -> None:
        self._async = reader

    joined = blocking(AsyncReader.joined)
    leave = blocking(AsyncReader.leave)

    @property
    def gaps(self) -> int:
        """How often this reader has come to a place where messages may be missing."""
        return self._async.gaps

    def get(self, timeout: float | None = None) -> ReceivedMessage:
        """Returns the next message, as `AsyncReader.get` does."""
        return ReceivedMessage(run_blocking(self._async.get(timeout)))

    def close(self) -> None:
        """Ends the reader's loop. The group's messages wait for the next reader."""
        self._async.close()

    def __iter__(self) -> Iterator[ReceivedMessage]:
        try:
            while message := next(self, None):
                yield message
        finally:
            self._async._release()

    def __next__(self) -> ReceivedMessage:
        try:
            return self.get()
        except Closed:
            raise StopIteration from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
