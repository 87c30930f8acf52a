"""`Client` and `AsyncClient`."""

import asyncio
import contextlib
import inspect
import math
import os
import time
import weakref
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Literal, Self, Unpack, cast, overload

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
from .._signatures import ClientOptions, ClientPublish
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
    """A message from `AsyncClient.enqueue` that the gateway has refused for good, or
    whose outcome is unknown.

    `AsyncClient.failed` lists these messages. Each one takes up room in the client's
    queue until you call `retry` or `discard`. If the stored message is too damaged to
    be parsed, `data` has the stored bytes, and `group` is `None`.

    ```python
    for message in await client.failed():
        print(message.group, message.data, message.error)
        await message.discard()
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str | None
    user: str | None
    metadata: dict[str, str]
    message_id: str | None

    def __init__(
        self, caller: Caller, id_: int, error: str, reason: str, frame: bytes
    ) -> None:
        """@private"""
        super().__init__(parse_message(frame) or {"data": frame})
        self.error: Refused | OutcomeUnknown = error_of(error, reason)
        """Why the message has failed: `Refused` if it was not published, or
        `OutcomeUnknown` if it may have been published.
        """
        self._caller = caller
        self._id = id_

    async def retry(self) -> None:
        """Moves the message to the end of the client's queue, to be sent again.

        If `error` is `OutcomeUnknown`, a retry may publish the message twice. If
        `error` is `Unauthorized`, the client first calls `get_url` for a new token.

        ```python
        from oncewire_client import Unauthorized

        for message in await client.failed():
            if isinstance(message.error, Unauthorized):
                await message.retry()
        ```
        """
        session = self._caller.engine.session

        def retry() -> None:
            session.outbox.retry(self._id)
            session.wants_rights |= isinstance(self.error, Unauthorized)

        await self._caller.call(retry)

    async def discard(self) -> None:
        """Deletes the message from the client's store, without sending it again.

        ```python
        for message in await client.failed():
            await message.discard()
        ```
        """
        session = self._caller.engine.session
        await self._caller.call(lambda: session.outbox.discard(self._id))


class FailedMessage(BlockingContent):
    """A message from `Client.enqueue` that the gateway has refused for good, or whose
    outcome is unknown.

    `Client.failed` lists these messages. Each one takes up room in the client's queue
    until you call `retry` or `discard`. If the stored message is too damaged to be
    parsed, `data` has the stored bytes, and `group` is `None`.

    ```python
    for message in client.failed():
        print(message.group, message.data, message.error)
        message.discard()
    ```
    """

    # pdoc omits what a class only inherits from a private class.
    data: Any
    group: str | None
    user: str | None
    metadata: dict[str, str]
    message_id: str | None

    error: Refused | OutcomeUnknown
    """Why the message has failed: `Refused` if it was not published, or
    `OutcomeUnknown` if it may have been published.
    """
    retry = blocking(AsyncFailedMessage.retry)
    discard = blocking(AsyncFailedMessage.discard)


class AsyncClient:
    """The WebSocket client for asyncio programs that must not have your access key. It
    publishes and reads each message once and in order.

    The client connects in the background, and keeps trying, so you can use it while it
    is offline. To keep its messages across restarts and crashes, give it a `store`.
    Where the client can't keep its promise, it says so: a publish fails with
    `OutcomeUnknown`, and a reader reports a gap.

    Leaving an `async with` block calls `close`. Unlike the blocking `Client`, an
    `AsyncClient` that you never close does not wait for its queued messages when your
    program exits. It only logs how many are left.

    ```python
    import httpx  # pip install httpx
    from oncewire_client import AsyncClient

    http = httpx.AsyncClient()

    async def get_url() -> str:
        # This route of your server checks the device, and calls Hub.client_url.
        response = await http.post("https://example.com/api/url")
        return response.raise_for_status().text

    async with AsyncClient(get_url, store="kiosk.db") as client:
        await client.enqueue("readings", {"celsius": 21.5})
        async for command in client.group("kiosk.7"):
            print(command.data)
    ```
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
        """Creates a client, which starts to connect in the background. Create the
        client inside a running event loop.

        - `get_url` is a function that returns a client URL, which your server creates
          with `Hub.client_url`. The function may be `async`. A plain function runs in
          another thread. To stop the client, raise `AccessDenied`. If the function
          raises another exception or returns `None`, the client tries again. You can
          also pass a fixed URL instead of a function.
        - `store` is the path of a SQLite file, which keeps the session, the queued
          messages and the unread messages for your program's next run. By default, and
          with `":memory:"`, the client keeps them only in memory.
        - `retry_seconds` is how long `publish` waits for the gateway, by default 60
          seconds.
        - `queue_max` limits the number of queued and failed messages together, by
          default to 100,000.
        - `response_seconds` is how long the client waits for the answer to a ping
          before it reconnects, by default 5 seconds.

        Raises `StoreError` if another client has the store open, and `ValueError` if a
        number is out of range. Raises `RuntimeError` if gevent or eventlet has patched
        Python's threads. Use `Hub` in such a program.

        A call of `get_url`, and a new session's handshake, may each take six times
        `response_seconds`. If a URL above 8 KiB fails three times in a row, the client
        logs its length, and calls `get_url` before each attempt. The client trusts the
        system's TLS certificates.
        """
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
        self._has_fixed_url = isinstance(source, ClientUrl)
        self._link = Link(self._engine, source, response_seconds)
        self._engine.start(self._link.run)
        self._left_at_exit = 0
        self._exit_hook = ExitHook(self._on_exit)

    @property
    def connection_id(self) -> str | None:
        """The id of the client's latest session, or `None` if the client has not had a
        session yet.
        """
        return self._session.connection_id

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected to its session now, as far as the client
        knows. The client needs some time to notice a dead connection.
        """
        return self._session.is_attached

    @property
    def queued(self) -> int:
        """The number of messages that wait to be sent, or wait for the gateway's
        answer. It does not include the messages that `failed` lists.
        """
        return self._session.outbox.queued

    async def enqueue(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        latest: bool = False,
    ) -> None:
        """Queues a message for a group, without waiting for the gateway. This also
        works while the client is offline.

        If the client has a store, the call returns once the message is on the disk. A
        `str` is sent as text, `bytes` as binary data, and any other `data` except
        `None` as JSON. `Message` describes `message_id` and `metadata`.

        Pass `latest=True` if only the group's newest value matters, as with a location
        on a map. The client sends one such value for each group at a time, and keeps
        only the newest of the others. The gateway replaces this session's earlier value
        too, for each member that has not acknowledged it. If such a value fails, the
        client only logs that.

        Raises `QueueFull` if the client has no room for the message. If the message
        fails later, the client logs the failure, and lists the message in `failed`.

        ```python
        await client.enqueue("readings", {"celsius": 21.5})
        ```
        """
        message = Message(group, data, message_id=message_id, metadata=metadata)
        frame = encode_publish(message, latest)
        latest_of = _plain_name(group) if latest else None
        await self._caller.call(
            lambda: self._session.outbox.add(frame, latest_of=latest_of)
        )
        if self._engine.helpers.is_exiting:
            # The caller may be a later exit hook, such as that of `logging`.
            self._on_exit()

    @overload
    async def publish(
        self,
        group: str,
        data: Any,
        *,
        latest: Literal[False] = False,
        **options: Unpack[ClientOptions],
    ) -> bool: ...

    @overload
    async def publish(
        self, group: str, data: Any, *, latest: bool, **options: Unpack[ClientOptions]
    ) -> bool | None: ...

    async def publish(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        latest: bool = False,
    ) -> bool | None:
        """Publishes a message to a group, and waits for the gateway's answer.

        The arguments and the queue are those of `enqueue`. Returns `True` if the
        message is published. Returns `False` if the gateway's answer shows that the hub
        already had a message with this `message_id`. If the client had to resend the
        message, the answer can't show that, and the result is `True`. With `latest`,
        the result is `None` if a newer value has replaced this one before it was sent.

        The message is not published if you get one of these errors:

        - `Refused`: the gateway has rejected the message.
        - `QueueFull`: the client has no room for the message.
        - `Unavailable`: the client could not send the message within `retry_seconds`,
          and has removed it from the queue.
        - `Closed` or `AccessDenied`: the client was closed or has stopped before it
          sent the message, and has removed the message from the queue.

        The message may have been published if you get `OutcomeUnknown`. Catch that
        error first, because it can also be an `AccessDenied`. It has these causes:

        - The client has sent the message, but has no answer after `retry_seconds`. The
          message stays in the queue.
        - The client has sent the message, and was closed or has stopped before the
          answer came. The message stays in the client's store.
        - The session was lost, and the gateway has no record (tombstone) of what the
          session published. The client does not send the message again.
        - The client can't write to its store. The message may be in the queue.

        A lost session leaves at most 100 outcomes unknown. If a proxy closes the socket
        because of a frame, the largest unanswered message gets `OutcomeUnknown`, and
        the others are sent again. If the gateway can't parse a frame, all messages that
        were sent but not published fail with the code `BadRequest`.

        ```python
        is_new = await client.publish("alarms", "Door open", message_id="alarm-17")
        ```
        """
        message = Message(group, data, message_id=message_id, metadata=metadata)
        frame = encode_publish(message, latest)
        latest_of = _plain_name(group) if latest else None
        outcome: Answer[bool | None] = self._engine.expect()

        def add() -> None:
            try:
                self._session.outbox.add(frame, outcome, latest_of)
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
        """Waits until each message that is queued now has been published, has failed,
        or was replaced by a newer `latest` value.

        Raises `TimeoutError` after `timeout` seconds, and the messages then stay in the
        queue. By default, there is no time limit.

        ```python
        await client.enqueue("readings", {"celsius": 21.5})
        await client.flush(timeout=30)
        ```
        """
        deadline = deadline_after(timeout)
        flushed = self._engine.expect()
        try:
            await self._caller.call(lambda: self._session.outbox.flush(flushed))
            await self._caller.wait(flushed, deadline)
        finally:
            self._engine.post(lambda: self._session.outbox.flushes.pop(flushed, None))

    async def refresh_token(self) -> None:
        """Calls `get_url` for a new token, and waits until the gateway has applied it.

        Call this method after your server has changed the client's permissions. The
        client keeps its session. Calls at the same time share the work.

        Raises `Unauthorized` if the gateway refuses the token, and `Unavailable` if
        `get_url` fails, the new URL can't connect, or the gateway has not answered
        within `retry_seconds`. The session then keeps its old token. Raises `Closed` or
        `AccessDenied` if the client has stopped, and `RuntimeError` if it has only a
        fixed URL.

        Joins and publishes wait during a refresh. Refreshes and refused joins together
        call `get_url` at most 20 times in a burst, and then twice a second.

        ```python
        await client.refresh_token()
        await client.publish("tickets.17", "I am on it")
        ```
        """
        if self._has_fixed_url:
            raise RuntimeError(
                "refresh_token needs a get_url function, not a fixed URL"
            )
        refreshes = self._link.refreshes
        applied = self._engine.expect()
        try:
            self._engine.post(lambda: refreshes.add(applied))
            await self._caller.wait(applied, deadline_after(self._retry_seconds))
        except TimeoutError:
            raise Unavailable("The gateway has not confirmed a new token.") from None
        finally:
            self._engine.post(lambda: refreshes.discard(applied))

    async def failed(self) -> list[AsyncFailedMessage]:
        """Lists the enqueued messages that have failed, oldest first.

        A message stays in this list until you retry it or discard it.

        ```python
        for message in await client.failed():
            print(message.group, message.error)
        ```
        """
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
        """Joins a group (channel), and returns a reader for the group's messages.

        This call does not wait for the gateway. To wait for the join, call
        `AsyncReader.joined`. If the client's store has a position for the group, which
        says how far you have read, the reader catches up from there.

        - `rewind` asks for earlier messages from the group's history, and applies only
          if the store has no position for the group. It is a number of messages, a time
          such as `"15m"`, or a position.
        - `metadata` is what watchers of the group's presence see about this client.
        - `on_gap` is a function without arguments, and may be `async`. The reader calls
          it at a *gap*, where messages may be missing, before it returns the next
          message.

        If your server removes the client from the group, the reader reports a gap, sets
        its `is_removed`, and stays open. A new call of this method then joins again, if
        the token has the role to join.

        Suppose that you have read a group and left it. If you join again with a
        `rewind` by number or by time, the reader reports a gap instead, because that
        rewind could repeat messages.

        That also holds if the token lists the group and the URL has `oncewire_rewind`.
        Once you have left 10,000 groups, it holds for every group.

        Raises `RuntimeError` if the group already has an open reader, and `ValueError`
        if `name` is empty.

        ```python
        async for command in client.group("kiosk.7", rewind=100):
            print(command.data)
        ```
        """
        name = _plain_name(name)
        start = None if rewind is None else str(rewind)
        state = None if metadata is None else dict(metadata)
        # The engine gets plain copies, because methods of the application's types must
        # not run in its thread. This also raises for what JSON can't express.
        start, state = from_json(to_json([start, state]))

        def join() -> None:
            self._session.groups.open(name, start, state)

        return AsyncReader(self._caller, self._readers, name, on_gap, join)

    def messages(self, *, on_gap: OnGap | None = None) -> AsyncReader:
        """Returns a reader for the messages that your server sends to this connection,
        to its user, or to all clients.

        History does not keep such messages. So each time that the client loses its
        session, for example in a long outage, the reader reports a *gap*: it calls
        `on_gap()` to say that messages may be missing.

        Raises `RuntimeError` if these messages already have an open reader.

        ```python
        async for message in client.messages():
            print(message.data)
        ```
        """
        return AsyncReader(self._caller, self._readers, DIRECT, on_gap)

    async def close(self) -> None:
        """Waits for the queued messages to be sent, and then closes the client and ends
        the loops of its readers.

        The client waits for up to 30 seconds. It gives up earlier after 5 seconds
        without a new connection or an answer from the gateway.

        A client with a store keeps its session and the remaining messages for your
        program's next run, and logs how many messages remain.

        A client without a store ends its session, and raises an error if queued or
        failed messages remain. The error is `OutcomeUnknown` if any of them may have
        been published. Otherwise, it is the `Refused` error of the first failed
        message, or `Unavailable` if no message has failed.

        ```python
        await client.close()
        ```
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


def _plain_name(group: str) -> str:
    """Checks a group's name, and copies it, because it may be of a subclass of `str`."""
    # The store keeps names in UTF-8, and uses the empty one for `messages()`.
    if not isinstance(group, str) or not group.encode():
        raise ValueError("a group's name must be a string that is not empty")
    return str(from_json(to_json(group)))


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
    """The WebSocket client for devices and other programs that must not have your
    access key. It publishes and reads each message once and in order.

    The client connects in the background, and keeps trying, so you can use it while it
    is offline. To keep its messages across restarts and crashes, give it a `store`.
    Where the client can't keep its promise, it says so: a publish fails with
    `OutcomeUnknown`, and a reader reports a gap.

    Threads can share a `Client`. If your program forks, create the client after the
    fork. For asyncio, use `AsyncClient`.

    Leaving a `with` block calls `close`. If you never close the client, it waits for
    its queued messages when your program exits, for as long as `close` would.

    ```python
    import httpx  # pip install httpx
    from oncewire_client import Client

    def get_url() -> str:
        # This route of your server checks the device, and calls Hub.client_url.
        return httpx.post("https://example.com/api/url").raise_for_status().text

    with Client(get_url, store="kiosk.db") as client:
        client.enqueue("readings", {"celsius": 21.5})
        for command in client.group("kiosk.7"):
            print(command.data)
    ```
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
        """Creates a client, which starts to connect in the background.

        - `get_url` is a function that returns a client URL, which your server creates
          with `Hub.client_url`. The client calls the function in another thread. To
          stop the client, raise `AccessDenied`. If the function raises another
          exception or returns `None`, the client tries again. You can also pass a fixed
          URL instead of a function.
        - `store` is the path of a SQLite file, which keeps the session, the queued
          messages and the unread messages for your program's next run. By default, and
          with `":memory:"`, the client keeps them only in memory.
        - `retry_seconds` is how long `publish` waits for the gateway, by default 60
          seconds.
        - `queue_max` limits the number of queued and failed messages together, by
          default to 100,000.
        - `response_seconds` is how long the client waits for the answer to a ping
          before it reconnects, by default 5 seconds.

        Raises `StoreError` if another client has the store open, and `ValueError` if a
        number is out of range. Raises `RuntimeError` if gevent or eventlet has patched
        Python's threads. Use `Hub` in such a program.

        A call of `get_url`, and a new session's handshake, may each take six times
        `response_seconds`. If a URL above 8 KiB fails three times in a row, the client
        logs its length, and calls `get_url` before each attempt. The client trusts the
        system's TLS certificates.
        """
        self._async = _NeverSuspending(
            get_url,
            store=store,
            retry_seconds=retry_seconds,
            queue_max=queue_max,
            response_seconds=response_seconds,
        )

    enqueue = blocking(AsyncClient.enqueue)
    publish = cast(ClientPublish, blocking(AsyncClient.publish))
    refresh_token = blocking(AsyncClient.refresh_token)
    flush = blocking(AsyncClient.flush)
    close = blocking(AsyncClient.close)

    @property
    def connection_id(self) -> str | None:
        """The id of the client's latest session, or `None` if the client has not had a
        session yet.
        """
        return self._async.connection_id

    @property
    def is_connected(self) -> bool:
        """Whether the client is connected to its session now, as far as the client
        knows. The client needs some time to notice a dead connection.
        """
        return self._async.is_connected

    @property
    def queued(self) -> int:
        """The number of messages that wait to be sent, or wait for the gateway's
        answer. It does not include the messages that `failed` lists.
        """
        return self._async.queued

    def failed(self) -> list[FailedMessage]:
        """Lists the enqueued messages that have failed, oldest first.

        A message stays in this list until you retry it or discard it.

        ```python
        for message in client.failed():
            print(message.group, message.error)
        ```
        """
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
        """Joins a group (channel), and returns a reader for the group's messages.

        This call does not wait for the gateway. To wait for the join, call
        `Reader.joined`. If the client's store has a position for the group, which says
        how far you have read, the reader catches up from there.

        - `rewind` asks for earlier messages from the group's history, and applies only
          if the store has no position for the group. It is a number of messages, a time
          such as `"15m"`, or a position.
        - `metadata` is what watchers of the group's presence see about this client.
        - `on_gap` is a function without arguments. The reader calls it at a *gap*,
          where messages may be missing, before it returns the next message.

        If your server removes the client from the group, the reader reports a gap, sets
        its `is_removed`, and stays open. A new call of this method then joins again, if
        the token has the role to join.

        Suppose that you have read a group and left it. If you join again with a
        `rewind` by number or by time, the reader reports a gap instead, because that
        rewind could repeat messages.

        That also holds if the token lists the group and the URL has `oncewire_rewind`.
        Once you have left 10,000 groups, it holds for every group.

        Raises `RuntimeError` if the group already has an open reader, and `ValueError`
        if `name` is empty.

        ```python
        for command in client.group("kiosk.7", rewind=100):
            print(command.data)
        ```
        """
        return Reader(
            self._async.group(name, rewind=rewind, metadata=metadata, on_gap=on_gap)
        )

    def messages(self, *, on_gap: OnGap | None = None) -> Reader:
        """Returns a reader for the messages that your server sends to this connection,
        to its user, or to all clients.

        History does not keep such messages. So each time that the client loses its
        session, for example in a long outage, the reader reports a *gap*: it calls
        `on_gap()` to say that messages may be missing.

        Raises `RuntimeError` if these messages already have an open reader.

        ```python
        for message in client.messages():
            print(message.data)
        ```
        """
        return Reader(self._async.messages(on_gap=on_gap))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run_blocking(self._async.__aexit__(kind))
