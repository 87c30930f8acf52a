"""The operations on a hub, for asyncio."""

import asyncio
import os
import sys
import uuid
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
    Sequence,
)
from datetime import datetime
from typing import Any, Literal, Self, TypedDict, Unpack

from ._errors import NotFound
from ._job import AsyncJob
from ._message import Message, encode_message, encode_send, from_json
from ._rest import Rest, parse_endpoint, request_identity, segment
from ._stream import Chunks, StreamWriter, stream_path
from ._worker import Worker, exit_on_sigterm

MessageState = Literal["waiting", "leased", "delayed", "dead"]


class SubscriptionSettings(TypedDict, total=False):
    """A subscription's settings. The guide "Durable subscriptions" has their meanings
    and defaults.
    """

    ack_wait_seconds: int
    deliveries_max: int
    backoff_seconds: Sequence[int]
    outstanding_max: int
    retention_seconds: int
    backlog_max: int | None
    backlog_bytes_max: int


class AsyncHub:
    """A client for one hub's REST API, for asyncio. It connects at its first request,
    so it can be a global.

    The connection string, `Endpoint=…;AccessKey=…;`, is read from ONCEWIRE_CONNECT
    unless it is given. A call is retried for `retry_seconds`, which may be `math.inf`,
    and takes effect at most once. It raises Refused, Unavailable or OutcomeUnknown.
    """

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = 60,
    ) -> None:
        if not retry_seconds >= 0:
            raise ValueError("retry_seconds must be 0 or more")
        if connection_string is None:
            connection_string = os.environ.get("ONCEWIRE_CONNECT", "")
        self._rest = Rest(name, connection_string, retry_seconds)
        self._workers: dict[Worker, asyncio.Event] = {}

    def client_url(
        self,
        *,
        user: str | None = None,
        roles: Iterable[str] = (),
        groups: Iterable[str] = (),
        minutes: float = 60,
        endpoint: str | None = None,
    ) -> str:
        """Returns a WebSocket URL with which a client can connect for `minutes`. It
        makes no request.

        The client joins `groups` when it connects. Pass `endpoint` if clients reach the
        gateway at another address.
        """
        if user is not None and (not isinstance(user, str) or not user):
            raise ValueError("user must be a string that is not empty")
        if not minutes > 0:
            raise ValueError("minutes must be more than 0")
        base = (
            self._rest.endpoint
            if endpoint is None
            else str(parse_endpoint(endpoint)).rstrip("/")
        )
        audience = f"{base}/client/hubs/{self._rest.hub}"
        claims = {
            "aud": audience,
            "sub": user,
            "role": _strings("roles", roles),
            "webpubsub.group": _strings("groups", groups),
        }
        token = self._rest.sign(
            {name: value for name, value in claims.items() if value}, minutes * 60
        )
        return f"ws{audience.removeprefix('http')}?access_token={token}"

    async def publish(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
    ) -> bool:
        """Publishes a message, with the arguments of `Message`. Returns False if the
        hub has already published its id.

        Raises PayloadMismatch if the id had other content. Metadata travels in headers
        here, so an uppercase key or a comma in a value is a ValueError.
        """
        body, headers = encode_send(
            Message(group, data, message_id=message_id, metadata=metadata)
        )
        query = {} if ttl_seconds is None else {"messageTtlSeconds": ttl_seconds}
        response = await self._rest.send(
            "POST", f"groups/{segment(group)}/:send", body, query=query, headers=headers
        )
        return "x-oncewire-duplicate" not in response.headers

    async def transaction(
        self,
        messages: Iterable[Message],
        *,
        request_id: str | None = None,
        first_sent: datetime | None = None,
    ) -> None:
        """Publishes 1 to 100 messages, all or none. Those whose ids the hub has already
        published are left out.

        To repeat a transaction after a restart, store a `request_id` and the time
        `first_sent` before the first call, and give both each time. Once the gateway
        may have forgotten them, this raises OutcomeUnknown and publishes nothing.
        """
        identity = None
        if request_id is not None and first_sent is not None:
            identity = request_identity(request_id, first_sent)
        elif request_id is not None or first_sent is not None:
            raise ValueError("give both request_id and first_sent, or neither")
        body = {"messages": [encode_message(message) for message in messages]}
        await self._rest.send("POST", ":transaction", body, identity=identity)

    async def history(
        self, group: str, *, last: int = 50, before: str | None = None
    ) -> dict[str, Any]:
        """Returns the `last` messages of a group as the gateway's JSON, which a route
        can pass on to a page.

        `value` has the messages, oldest first. Pass the result's `before` to get the
        older ones; it is absent if there are none. Raises NotFound if the group keeps
        no history.
        """
        query = {"last": last, "before": before} if before else {"last": last}
        listing: dict[str, Any] = {}
        messages = []
        async for page in self._rest.pages(f"groups/{segment(group)}/messages", query):
            messages += page["value"]
            listing = page
        return {**listing, "value": messages}

    async def history_after(
        self, group: str, position: str | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields a group's messages after a position, such as the `end` of `history`,
        or else all that are kept.

        They are the gateway's JSON, oldest first. Raises Compacted if some may be gone.
        """
        query = {} if position is None else {"from": position}
        async for page in self._rest.pages(f"groups/{segment(group)}/messages", query):
            for message in page["value"]:
                yield message

    async def stream(
        self,
        group: str,
        chunks: Chunks,
        *,
        stream_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> bool:
        """Writes a sync or async iterable as a stream. Returns True if it is complete,
        and False if it was cancelled.

        Each chunk is a part, except for None and empty strings. If the iterator raises,
        the stream is aborted and the exception propagates. The iterator is closed in
        every case; a blocking one only once its `next` has returned. The default
        `stream_id` is random. Raises StreamEnded if the id was used before.
        """
        writer = StreamWriter(
            self._rest, group, str(uuid.uuid4()) if stream_id is None else stream_id
        )
        return await writer.write(chunks, metadata)

    async def cancel_stream(self, group: str, stream_id: str) -> bool:
        """Stops a stream, and completes its job. Returns False if it is not open: it
        has ended, or its job still waits.
        """
        try:
            await self._rest.send("POST", f"{stream_path(group, stream_id)}/:cancel")
        except NotFound:
            return False
        return True

    async def put_subscription(
        self,
        name: str,
        groups: Iterable[str],
        *,
        start: str | None = None,
        **settings: Unpack[SubscriptionSettings],
    ) -> dict[str, Any]:
        """Creates a subscription to these groups or patterns, or replaces all its
        settings. Returns it as `get_subscription` does.

        `start` applies only when the subscription is created. It is `new` (the
        default), `first` or a position.
        """
        body = {"groups": _strings("groups", groups), **_encode_settings(settings)}
        if start is not None:
            body["from"] = start
        return await self._object("PUT", _subscription_path(name), body)

    async def update_subscription(
        self, name: str, **settings: Unpack[SubscriptionSettings]
    ) -> dict[str, Any]:
        """Changes only the given settings. `backlog_max=None` removes that limit."""
        return await self._object(
            "PATCH", _subscription_path(name), _encode_settings(settings)
        )

    async def get_subscription(self, name: str) -> dict[str, Any]:
        """Returns the gateway's JSON: the settings, and counts such as `waiting`,
        `leased` and `dead`. Raises NotFound.
        """
        return await self._object("GET", _subscription_path(name))

    async def list_subscriptions(self) -> list[dict[str, Any]]:
        """Returns all subscriptions of the hub, each as `get_subscription` does."""
        return list((await self._object("GET", "subscriptions"))["value"])

    async def delete_subscription(self, name: str) -> None:
        """Deletes a subscription with its messages, if it exists."""
        await self._rest.send("DELETE", _subscription_path(name))

    async def subscription_messages(
        self, name: str, state: MessageState
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields the messages in one state as the gateway's JSON, with `key`,
        `attempts` and `reason`. It leases nothing.
        """
        async for page in self._rest.pages(
            f"{_subscription_path(name)}/messages", {"state": state}
        ):
            for message in page["value"]:
                yield message

    async def replay(self, name: str, keys: Iterable[str] | None = None) -> int:
        """Queues the dead letters with these keys again, or all. Returns their number,
        or 0 if the first response was lost.
        """
        body = {} if keys is None else {"keys": _strings("keys", keys)}
        return int(
            (await self._object("POST", f"{_subscription_path(name)}/:replay", body))[
                "replayed"
            ]
        )

    async def purge(self, name: str, state: MessageState) -> int:
        """Drops all messages in one state. Returns their number, or 0 if the first
        response was lost.
        """
        response = await self._rest.send(
            "POST", f"{_subscription_path(name)}/:purge", query={"state": state}
        )
        return int(response.json()["purged"])

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """Calls any REST operation except `:pull`, and returns its JSON or None. `path`
        is below the hub, and percent-encoded.
        """
        response = await self._rest.send(method.upper(), path.removeprefix("/"), body)
        return from_json(response.content) if response.content else None

    async def work(
        self,
        subscription: str,
        handler: Callable[[AsyncJob], Awaitable[object]],
        *,
        concurrency: int = 1,
        name: str | None = None,
    ) -> None:
        """Calls `handler` for each job of a subscription, up to `concurrency` at a
        time. Operators see `name` with its leases.

        A job is completed when the handler returns, and abandoned when it raises. Its
        lease is renewed meanwhile, and the handler is cancelled if the lease is lost.
        The worker outlasts outages, but raises a refusal, such as NotFound.

        Cancelling this call or closing the hub cancels the handlers, and abandons their
        jobs at once. So does SIGTERM, which raises SystemExit unless the program has
        its own handler.
        """
        loop = asyncio.get_running_loop()
        with exit_on_sigterm(lambda: loop.call_soon_threadsafe(sys.exit)):
            failure = await self._run(
                Worker(self._rest, subscription, handler, concurrency, name)
            )
        if failure is not None:
            raise failure

    async def close(self) -> None:
        """Stops the workers, and closes the connections. A later call opens new ones."""
        workers = dict(self._workers)
        for worker in workers:
            worker.stop()
        for ended in workers.values():
            await ended.wait()
        await self._rest.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self, worker: Worker) -> BaseException | None:
        self._workers[worker] = asyncio.Event()
        try:
            return await worker.run()
        finally:
            self._workers.pop(worker).set()

    async def _object(self, method: str, path: str, body: Any = None) -> dict[str, Any]:
        return dict((await self._rest.send(method, path, body)).json())


def _subscription_path(name: str) -> str:
    return f"subscriptions/{segment(name)}"


def _strings(name: str, values: Iterable[str]) -> list[str]:
    strings = list(values)
    if isinstance(values, str) or not all(isinstance(value, str) for value in strings):
        raise TypeError(f"{name} must be a list of strings")
    return strings


def _encode_settings(settings: Mapping[str, object]) -> dict[str, object]:
    fields = {}
    for name, value in settings.items():
        if name not in SubscriptionSettings.__annotations__:
            raise TypeError(
                f"there is no setting {name}, only {', '.join(SubscriptionSettings.__annotations__)}"
            )
        first, *others = name.split("_")
        fields[first + "".join(word.title() for word in others)] = value
    return fields
