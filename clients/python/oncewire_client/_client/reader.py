"""Readers, which take messages from the store, and never from the socket."""

import inspect
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Self

from .._errors import Closed, Refused, StoreError
from .._message import MESSAGE_ID_KEY
from .._threads import blocking, run_blocking
from .answer import Answer
from .caller import Caller, deadline_after
from .inbox import DIRECT
from .inbox_rows import Entry, GapReason
from .wire import Frame

OnGap = Callable[[], object]

# A reader syncs its progress before it returns the next message. Only a handler that is
# quicker than this, and so has hardly done anything lasting, shares a later sync.
QUICK_HANDLER_SECONDS = 0.001


class Content:
    def __init__(self, fields: Frame) -> None:
        self.data: Any = fields["data"]
        """The message's content: a `str` for text, `bytes` for binary data and
        protobuf, or else the parsed JSON.
        """
        self.group: str | None = fields.get("group")
        """The group to which the message was sent, or `None` if it has no group."""
        self.user: str | None = fields.get("fromUserId")
        """The user id of the client from which you received the message. It is `None`
        for a message from a server or an anonymous client, and for your own failed
        messages.
        """
        self.metadata: dict[str, str] = fields.get("metadata", {})
        """The keys and values that the publisher sent with the message."""
        self.message_id: str | None = self.metadata.get(MESSAGE_ID_KEY)
        """The publisher's `Message.message_id`, or `None` if the message has no id."""


class BlockingContent(Content):
    """Wraps a message whose methods are `async`, and has the same attributes."""

    def __init__(self, message: Content) -> None:
        """@private"""
        vars(self).update(vars(message))
        self._async = message


class AsyncReceivedMessage(Content):
    """A message that you get from an `AsyncReader`.

    ```python
    async for message in client.group("lobby"):
        print(message.user, "says", message.data)
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str | None
    user: str | None
    metadata: dict[str, str]
    message_id: str | None

    def __init__(self, caller: Caller, entry: Entry, fields: Frame) -> None:
        """@private"""
        super().__init__(fields)
        self.key: str = entry.key
        """The message's idempotency key, with which you can recognize a repeat.

        If you get this message again, for example after a crash, it has the same key.
        No other message has that key.
        """
        self._caller = caller
        self._entry = entry

    async def processed(self) -> None:
        """Marks the message as processed now, instead of when you ask for the next one.

        Once this call returns, you won't get the message again. If the client has a
        store, that holds even after a power cut. For example, call this method before
        you execute a command that reboots the device.

        ```python
        command = await reader.get()
        await command.processed()
        print("Now it is safe to reboot.")
        ```
        """
        session = self._caller.engine.session
        await self._caller.call(lambda: session.inbox.remove(self._entry))


class ReceivedMessage(BlockingContent):
    """A message that you get from a `Reader`.

    ```python
    for message in client.group("lobby"):
        print(message.user, "says", message.data)
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str | None
    user: str | None
    metadata: dict[str, str]
    message_id: str | None

    key: str
    """The message's idempotency key, with which you can recognize a repeat.

    If you get this message again, for example after a crash, it has the same key. No
    other message has that key.
    """
    processed = blocking(AsyncReceivedMessage.processed)


class AsyncReader:
    """Reads the messages of one group, or the messages that were sent to no group.

    You get a reader from `AsyncClient.group` or `AsyncClient.messages`. Use it in an
    `async for` loop, which waits through outages, and ends when the reader or the
    client is closed. Leaving an `async with` block calls `close`. Readers skip streams.

    The reader treats a message as *processed* when you ask for the next one. If your
    loop ends before that, for example with `break` or an exception, the next loop or
    reader begins with the same message. With a store, that also holds after a crash.

    ```python
    async with client.group("kiosk.7") as reader:
        async for command in reader:
            print(command.data)
    ```
    """

    def __init__(
        self,
        caller: Caller,
        readers: weakref.WeakValueDictionary[str, AsyncReader],
        name: str,
        on_gap: OnGap | None,
        join: Callable[[], None] = lambda: None,
    ) -> None:
        """@private"""
        self.gaps: int = 0
        """The number of gaps that this reader has reported. A *gap* is a point at which
        messages may be missing, for example after an outage that lasted longer than the
        group's history reaches back.
        """
        self.is_removed: bool = False
        """Whether the latest gap says that the client is out of the group.

        Read it in `on_gap`. It is `True` if your server has removed the client, or if
        the client has lost the session that your server added to the group. The reader
        then stays open. It is also `True` if the client has lost its permission, and
        the reader then raises `Refused`. When the client is in the group again, a gap
        with `False` follows.
        """
        self.gap_reason: GapReason | None = None
        """The cause of the latest gap, for logs and metrics, or `None` before the first.

        It is `"session"` after a lost session, `"removal"` if your server has removed the
        client, `"permission"` if the client has lost its permission, `"overflow"` if too
        many messages were unread, `"rewind"` if history lacks a part of a rewind, and
        `"doubt"` if the client can't prove that nothing is missing.
        """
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
        """Marks the previous message as processed, and waits for the next message.

        Raises `TimeoutError` after `timeout` seconds. By default, there is no time
        limit. If the gateway has refused the join, you first get the messages that the
        client has already stored, and then `Refused`.

        Raises `Closed` if the reader or the client is closed, and `RuntimeError` if
        another thread or task is already waiting on this reader.

        ```python
        try:
            message = await reader.get(timeout=10)
            print(message.data)
        except TimeoutError:
            print("No message has arrived.")
        ```
        """
        message = await self._next(timeout)
        self._quick_until = time.monotonic() + QUICK_HANDLER_SECONDS
        return message

    async def joined(self, timeout: float | None = None) -> None:
        """Waits until the client has joined the group.

        Raises `Refused` if the gateway refuses the join, and `TimeoutError` after
        `timeout` seconds. By default, there is no time limit.

        ```python
        reader = client.group("replies")
        await reader.joined(timeout=10)
        await client.publish("requests", "ping")
        ```
        """

        def is_joined() -> bool:
            self._session.groups.raise_if_refused(self._name)
            return self._session.groups.is_joined(self._name)

        await self._until(is_joined, deadline_after(timeout))

    async def leave(self) -> None:
        """Leaves the group, and closes the reader.

        The client deletes the group's position and unread messages from its store. If
        there were unread messages, the group's next reader begins with a gap. If the
        token lacks the role to leave, the client logs a warning, stays a member, and
        drops the group's messages.

        The next reader also begins with a gap if the client had not caught up yet, has
        dropped messages after your server added it again, or lost its connection during
        the new join.

        Raises `RuntimeError` for the reader from `Client.messages`, which has no group.

        ```python
        await reader.leave()
        ```
        """
        if self._name == DIRECT:
            raise RuntimeError("messages() has no group to leave")
        self._claim()

        def leave() -> None:
            # The application has had this message, so it does not count as unread.
            if entry := self._in_hand or self._processed:
                self._session.inbox.remove(entry)
            self._session.groups.leave(self._name)

        await self._caller.call(leave)
        self.close()

    def close(self) -> None:
        """Closes the reader, and ends its loop.

        The client stays in the group, and keeps the group's messages for the next
        reader. To leave the group, call `leave` instead.

        ```python
        reader.close()
        ```
        """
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
                fields = self._session.inbox.parse(entry)
                if fields is None:
                    await self._report_gap(entry)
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

    async def _until[T](self, look: Callable[[], T | None], deadline: float) -> T:
        """Returns the first true result of `look`, which it calls after each change."""
        engine = self._caller.engine

        def look_or_watch() -> T | Answer[None]:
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

    async def _report_gap(self, gap: Entry) -> None:
        self._session.warn_of_gap(gap)
        self.is_removed = gap.is_removal
        self.gap_reason = gap.gap_reason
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
    """Reads the messages of one group, or the messages that were sent to no group.

    You get a reader from `Client.group` or `Client.messages`. Use it in a `for` loop,
    which waits through outages, and ends when the reader or the client is closed.
    Leaving a `with` block calls `close`. Readers skip streams.

    The reader treats a message as *processed* when you ask for the next one. If your
    loop ends before that, for example with `break` or an exception, the next loop or
    reader begins with the same message. With a store, that also holds after a crash.

    ```python
    with client.group("kiosk.7") as reader:
        for command in reader:
            print(command.data)
    ```
    """

    def __init__(self, reader: AsyncReader) -> None:
        """@private"""
        self._async = reader

    joined = blocking(AsyncReader.joined)
    leave = blocking(AsyncReader.leave)

    @property
    def gaps(self) -> int:
        """The number of gaps that this reader has reported. A *gap* is a point at which
        messages may be missing, for example after an outage that lasted longer than the
        group's history reaches back.
        """
        return self._async.gaps

    @property
    def is_removed(self) -> bool:
        """Whether the latest gap says that the client is out of the group.

        Read it in `on_gap`. It is `True` if your server has removed the client, or if
        the client has lost the session that your server added to the group. The reader
        then stays open. It is also `True` if the client has lost its permission, and
        the reader then raises `Refused`. When the client is in the group again, a gap
        with `False` follows.
        """
        return self._async.is_removed

    @property
    def gap_reason(self) -> GapReason | None:
        """The cause of the latest gap, for logs and metrics, or `None` before the first.

        It is `"session"` after a lost session, `"removal"` if your server has removed the
        client, `"permission"` if the client has lost its permission, `"overflow"` if too
        many messages were unread, `"rewind"` if history lacks a part of a rewind, and
        `"doubt"` if the client can't prove that nothing is missing.
        """
        return self._async.gap_reason

    def get(self, timeout: float | None = None) -> ReceivedMessage:
        """Marks the previous message as processed, and waits for the next message.

        Raises `TimeoutError` after `timeout` seconds. By default, there is no time
        limit. If the gateway has refused the join, you first get the messages that the
        client has already stored, and then `Refused`.

        Raises `Closed` if the reader or the client is closed, and `RuntimeError` if
        another thread or task is already waiting on this reader.

        ```python
        try:
            message = reader.get(timeout=10)
            print(message.data)
        except TimeoutError:
            print("No message has arrived.")
        ```
        """
        return ReceivedMessage(run_blocking(self._async.get(timeout)))

    def close(self) -> None:
        """Closes the reader, and ends its loop.

        The client stays in the group, and keeps the group's messages for the next
        reader. To leave the group, call `leave` instead.

        ```python
        reader.close()
        ```
        """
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
