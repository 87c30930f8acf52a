"""`Client` and `AsyncClient`."""

import asyncio
import contextlib
import inspect
import math
import os
import time
import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Self

from .._errors import (
    AccessDenied,
    OncewireError,
    OutcomeUnknown,
    QueueFull,
    Refused,
    StoreError,
    Unauthorized,
    Unavailable,
)
from .._message import Message, from_json, to_json
from .._threads import blocking, in_thread, log, run_blocking
from .answer import Answer
from .caller import BlockingCaller, Caller, deadline_after
from .engine import Engine
from .exit_hook import ExitHook
from .inbox import DIRECT
from .link import Link, UrlSource
from .reader import AsyncReader, BlockingContent, Content, OnGap, Reader
from .wire import ClientUrl, encode_publish, error_of, parse_message

QUEUE_MAX = 100_000
# A client that closes waits this long for progress, and `CLOSE_FLUSH_WAITS` times that in all.
CLOSE_FLUSH_SECONDS = 5
CLOSE_FLUSH_WAITS = 6


class AsyncFailedMessage(Content):
    """An enqueued message that was refused for good, or whose outcome is unknown. If
    it is too damaged to be parsed, `data` has the stored bytes, and `group` is None.
    """

    def __init__(
        self, caller: Caller, id_: int, error: str, reason: str, frame: bytes
    ) -> None:
        super().__init__(parse_message(frame) or {"data": frame})
        self.error = error_of(error, reason)
        """Refused, or OutcomeUnknown if the message may have been published."""
        self._caller = caller
        self._id = id_

    async def retry(self) -> None:
        """Moves it to the end of the queue. After OutcomeUnknown, that may repeat it."""
        session = self._caller.engine.session

        def retry() -> None:
            session.outbox.retry(self._id)
            session.wants_rights |= isinstance(self.error, Unauthorized)

        await self._caller.call(retry)

    async def discard(self) -> None:
        """Deletes it from the store."""
        session = self._caller.engine.session
        await self._caller.call(lambda: session.outbox.discard(self._id))


class FailedMessage(BlockingContent):
    """The blocking form of `AsyncFailedMessage`."""

    error: Refused | OutcomeUnknown
    retry = blocking(AsyncFailedMessage.retry)
    discard = blocking(AsyncFailedMessage.discard)


class AsyncClient:
    """A member of a hub that publishes and reads each message once and in order. It
    connects in the background, and keeps trying, so it can be used offline.

    `get_url` returns a client URL, or is one. It may raise AccessDenied to stop the
    client. A plain function runs in another thread. Under the patches of gevent or
    eventlet, the client raises RuntimeError.

    `store` is the SQLite file that keeps the session, the queue and unread messages for
    the next run. Raises StoreError if another client has it open. As in `sqlite3`,
    ":memory:" names no file, and so is the same as no store.

    `retry_seconds` is how long `publish` waits. `queue_max` limits the queued and failed
    messages together. `response_seconds` is the time for the gateway to answer a ping.
    """

    _caller_class = Caller

    def __init__(
        self,
        get_url: str | Callable[[], Awaitable[str | None] | str | None],
        *,
        store: str | os.PathLike[str] | None = None,
        retry_seconds: float = 60,
        queue_max: int = QUEUE_MAX,
        response_seconds: float = 5,
    ) -> None:
        if not retry_seconds >= 0:
            raise ValueError("retry_seconds must be 0 or more")
        if not queue_max >= 1:
            raise ValueError("queue_max must be 1 or more")
        if not 0 < response_seconds < math.inf:
            raise ValueError("response_seconds must be more than 0")
        source = self._source(get_url) if callable(get_url) else ClientUrl(get_url)
        self._retry_seconds = retry_seconds
        self._engine = Engine(store, queue_max)
        self._session = self._engine.session
        self._caller = self._caller_class(self._engine)
        self._readers = weakref.WeakValueDictionary[str, AsyncReader]()
        self._is_closed = False
        link = Link(self._engine, source, response_seconds)
        self._engine.start(link.run)
        self._left_at_exit = 0
        self._exit_hook = ExitHook(self._on_exit)

    @property
    def connection_id(self) -> str | None:
        """The id of the latest session, if there has been one."""
        return self._session.connection_id

    @property
    def is_connected(self) -> bool:
        """True while a socket has the session, as far as the client knows."""
        return self._session.is_attached

    @property
    def queued(self) -> int:
        """How many messages wait to be sent or answered. Those in `failed` don't count."""
        return self._session.outbox.queued

    async def enqueue(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> None:
        """Queues a message, with the arguments of `Message`, and returns once it is on
        the disk. Raises QueueFull. If it fails later, it is logged and kept in `failed`.
        """
        message = Message(group, data, message_id=message_id, metadata=metadata)
        frame = encode_publish(message)
        await self._caller.call(lambda: self._session.outbox.add(frame))
        if self._engine.helpers.is_exiting:
            # The caller may be a later exit hook, such as that of `logging`.
            self._on_exit()

    async def publish(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> bool:
        """Queues a message, and waits for its ack. Returns False if the ack shows that
        the hub already had its `message_id`. Raises Refused or QueueFull.

        Raises Unavailable if the message could not be sent for `retry_seconds`. It is
        then withdrawn. Raises OutcomeUnknown if it was sent and has no ack by then, and
        it stays queued. A session that is lost without a tombstone also causes
        OutcomeUnknown, but then the message is not sent again. If the client closes or
        stops meanwhile, the message is withdrawn, or else this raises OutcomeUnknown.
        """
        message = Message(group, data, message_id=message_id, metadata=metadata)
        frame = encode_publish(message)
        outcome: Answer[bool] = self._engine.expect()

        def add() -> None:
            try:
                self._session.outbox.add(frame, outcome)
            except QueueFull as error:
                self._engine.store.answer(outcome, error)

        def give_up() -> None:
            self._session.outbox.give_up(outcome)

        try:
            self._engine.post(add)
            with contextlib.suppress(TimeoutError):
                deadline = deadline_after(self._retry_seconds)
                return await self._caller.wait(outcome, deadline)
            self._engine.post(give_up)
            return await self._caller.wait(outcome)
        except StoreError as error:
            raise OutcomeUnknown(f"{error} The message may be queued.") from error
        finally:
            if not outcome.is_given:
                self._engine.post(give_up)

    async def flush(self, timeout: float | None = None) -> None:
        """Waits until each message that is queued now is published, or in `failed`.
        Raises TimeoutError after `timeout` seconds, and the messages stay queued.
        """
        deadline = deadline_after(timeout)
        flushed = self._engine.expect()
        try:
            await self._caller.call(lambda: self._session.outbox.flush(flushed))
            await self._caller.wait(flushed, deadline)
        finally:
            self._engine.post(lambda: self._session.outbox.flushes.pop(flushed, None))

    async def failed(self) -> list[AsyncFailedMessage]:
        """Returns the messages that wait to be retried or discarded, oldest first."""
        rows = await self._caller.call(self._session.outbox.failed)
        return [AsyncFailedMessage(self._caller, *row) for row in rows]

    def group(
        self,
        name: str,
        *,
        rewind: int | str | None = None,
        metadata: Mapping[str, str] | None = None,
        on_gap: OnGap | None = None,
    ) -> AsyncReader:
        """Joins a group, and returns its reader without waiting. Raises RuntimeError if
        the group has a reader.

        The reader goes on from its place in the store. Without one, it begins with
        `rewind`: a count, a time such as "15m", or a position. If you have read and
        left the group, a count or a time brings a gap instead, because it could repeat
        messages. `metadata` is the member's state for presence. The reader calls
        `on_gap()` where messages may be missing, before it gives you the next one.
        """
        # The store keeps names in UTF-8, and uses the empty one for `messages()`.
        if not isinstance(name, str) or not name.encode():
            raise ValueError("a group's name must be a string that is not empty")
        start = None if rewind is None else str(rewind)
        state = None if metadata is None else dict(metadata)
        # The engine gets plain copies, because methods of the application's types must
        # not run in its thread. This also raises for what JSON can't express.
        name, start, state = from_json(to_json([name, start, state]))

        def join() -> None:
            self._session.groups.open(name, start, state)

        return AsyncReader(self._caller, self._readers, name, on_gap, join)

    def messages(self, *, on_gap: OnGap | None = None) -> AsyncReader:
        """Returns the reader of what is sent to this connection, its user or the hub.
        No history keeps those, so each lost session is a gap.
        """
        return AsyncReader(self._caller, self._readers, DIRECT, on_gap)

    async def close(self) -> None:
        """Flushes, and ends the readers' loops. It gives up after 5 seconds without a
        new connection or an ack, or after 30 seconds in all. It keeps the store for the
        next run, and logs how many messages are left in it.

        Without a store, it ends the session. If messages are left, it raises
        OutcomeUnknown if any may have been published, and otherwise the first refusal
        or Unavailable.
        """
        was_closed = self._is_closed
        self._is_closed = True
        self._exit_hook.cancel()
        if was_closed:
            await self._end_engine()
        elif self._engine.is_durable:
            await self._close_with_store()
        else:
            await self._close_without_store()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        try:
            await self.close()
        except OncewireError as error:
            if kind is None:
                raise
            # The block's own exception, such as Ctrl-C, must get through.
            log.warning("Messages were left at the close: %s", error)

    async def _close_with_store(self) -> None:
        try:
            await self._try_to_flush()
        finally:
            await self._end_engine()

    async def _close_without_store(self) -> None:
        failed = []
        try:
            # On a stopped client, `flush` raises the cause. That matters only if
            # messages are left.
            if self._session.outbox.count or not self._engine.error:
                await self._flush_while_progressing()
                failed = await self.failed()
        finally:
            await self._end_engine()
        outbox = self._session.outbox
        if not outbox.count:
            return
        text = f"The client has no store, and has closed with {outbox.count} messages left."
        errors = [message.error for message in failed]
        if outbox.window or any(isinstance(e, OutcomeUnknown) for e in errors):
            raise OutcomeUnknown(text)
        raise errors[0] if errors else Unavailable(text)

    async def _end_engine(self) -> None:
        self._engine.close()
        await self._caller.wait(self._engine.ended)

    async def _try_to_flush(self) -> None:
        if not self._engine.error:
            with contextlib.suppress(OncewireError):
                await self._flush_while_progressing()

    async def _flush_while_progressing(self) -> None:
        """Flushes until progress stops. A fixed time would not do on a slow link, where
        a lost session takes several connections until a message is sent.
        """
        limit = time.monotonic() + CLOSE_FLUSH_WAITS * CLOSE_FLUSH_SECONDS
        seconds: float = CLOSE_FLUSH_SECONDS
        while True:
            with contextlib.suppress(TimeoutError):
                await self.flush(seconds)
                return
            deadline = min(self._session.progressed_at + CLOSE_FLUSH_SECONDS, limit)
            seconds = deadline - time.monotonic()
            if seconds <= 0:
                return

    def _on_exit(self) -> None:
        """Flushes a client that was never closed, and logs what is left."""
        # A forked child has only a copy of the queue, which its parent sends.
        if os.getpid() != self._engine.process:
            return
        # This can run again, but the exit waits in vain and warns only once.
        if self._left_at_exit:
            return
        try:
            self._flush_at_exit()
        finally:
            self._left_at_exit = self._session.outbox.count
            if self._left_at_exit:
                text = "The program exits with %d messages left in %s"
                is_durable = self._engine.is_durable
                place = "the store" if is_durable else "a client without a store"
                log.warning(text, self._left_at_exit, place)

    def _flush_at_exit(self) -> None:
        """Does nothing here, because the event loop that runs `get_url` has ended."""

    def _source(self, get_url: Callable[[], object]) -> UrlSource:
        loop = asyncio.get_running_loop()

        async def call() -> object:
            result = await asyncio.wrap_future(in_thread(get_url))
            return await result if inspect.isawaitable(result) else result

        return lambda: asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(_url_or_problem(call), loop)
        )


class _NeverSuspending(AsyncClient):
    """The `AsyncClient` inside a `Client`. Each `await` in it blocks the thread."""

    _caller_class = BlockingCaller

    def _flush_at_exit(self) -> None:
        self._engine.helpers.is_exiting = True
        run_blocking(self._try_to_flush())

    def _source(self, get_url: Callable[[], object]) -> UrlSource:
        if inspect.iscoroutinefunction(get_url):
            raise TypeError("an async get_url needs AsyncClient")

        async def call() -> object:
            return get_url()

        def ask() -> ClientUrl | str:
            return run_blocking(_url_or_problem(call))

        return lambda: asyncio.wrap_future(self._engine.helpers.run(ask))


async def _url_or_problem(call: Callable[[], Awaitable[object]]) -> ClientUrl | str:
    """Returns the URL from `get_url`, or the text of its error. The engine's thread
    must not make that text, because `__str__` may be the application's code.
    """
    try:
        return ClientUrl(await call())
    except AccessDenied:
        raise
    except (Exception, SystemExit, asyncio.CancelledError) as error:  # noqa: BLE001
        return f"{type(error).__name__}: {error}"


class Client:
    """The blocking form of `AsyncClient`. Threads can share it. If it is not closed,
    it flushes when the program exits, for as long as `close` would.
    """

    def __init__(
        self,
        get_url: str | Callable[[], str | None],
        *,
        store: str | os.PathLike[str] | None = None,
        retry_seconds: float = 60,
        queue_max: int = QUEUE_MAX,
        response_seconds: float = 5,
    ) -> None:
        self._async = _NeverSuspending(
            get_url,
            store=store,
            retry_seconds=retry_seconds,
            queue_max=queue_max,
            response_seconds=response_seconds,
        )

    enqueue = blocking(AsyncClient.enqueue)
    publish = blocking(AsyncClient.publish)
    flush = blocking(AsyncClient.flush)
    close = blocking(AsyncClient.close)

    @property
    def connection_id(self) -> str | None:
        """The id of the latest session, if there has been one."""
        return self._async.connection_id

    @property
    def is_connected(self) -> bool:
        """True while a socket has the session, as far as the client knows."""
        return self._async.is_connected

    @property
    def queued(self) -> int:
        """How many messages wait to be sent or answered. Those in `failed` don't count."""
        return self._async.queued

    def failed(self) -> list[FailedMessage]:
        """Returns the messages that wait to be retried or discarded, oldest first."""
        messages = run_blocking(self._async.failed())
        return [FailedMessage(message) for message in messages]

    def group(
        self,
        name: str,
        *,
        rewind: int | str | None = None,
        metadata: Mapping[str, str] | None = None,
        on_gap: OnGap | None = None,
    ) -> Reader:
        """Joins a group, and returns its reader, as `AsyncClient.group` does."""
        return Reader(
            self._async.group(name, rewind=rewind, metadata=metadata, on_gap=on_gap)
        )

    def messages(self, *, on_gap: OnGap | None = None) -> Reader:
        """Returns the reader of what is sent to no group, as `AsyncClient.messages` does."""
        return Reader(self._async.messages(on_gap=on_gap))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run_blocking(self._async.__aexit__(kind))
