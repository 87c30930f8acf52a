"""The operations on a hub, written once for `Hub` and `AsyncHub`."""

import uuid
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from types import EllipsisType
from typing import Any, Literal, TypedDict, Unpack

from .._errors import NotFound
from .._message import Message, encode_message, encode_send, from_json
from .rest import (
    EPOCH,
    MILLISECOND,
    Listing,
    Rest,
    in_utc,
    parse_endpoint,
    request_identity,
    segment,
)
from .stream import StreamWriter, stream_path
from .stream_feeder import Source
from .worker import Worker

MessageState = Literal["waiting", "leased", "delayed", "dead"]
CLOCK_CHECKS_MAX = 20


class SubscriptionSettings(TypedDict, total=False):
    """A subscription's settings. The guide "Durable subscriptions" has their meanings
    and defaults.
    """

    ack_wait_seconds: int
    deliveries_max: int
    backoff_seconds: Sequence[int]
    outstanding_max: int
    deliveries_per_second: float | None
    retention_seconds: int
    backlog_max: int | None
    backlog_bytes_max: int
    delay_seconds: int
    paused: bool
    ordered: bool


class Operations:
    """What `Hub` and `AsyncHub` share. It awaits nothing but its transport."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest

    def client_url(
        self,
        *,
        user: str | None = None,
        roles: Iterable[str] = (),
        groups: Iterable[str] = (),
        minutes: float = 60,
        endpoint: str | None = None,
        issued_at: datetime | None = None,
    ) -> str:
        """Returns a WebSocket URL with which a client can connect for `minutes`. It
        makes no request.

        The client joins `groups` when it connects. Pass `endpoint` if clients reach the
        gateway at another address.

        `issued_at` is when the token's life begins, by default now. Take it before you
        read the user's rights, so that `revoke_tokens` also covers a URL that was being
        made while they changed.
        """
        if user is not None and (not isinstance(user, str) or not user):
            raise ValueError("user must be a string that is not empty")
        if user is not None:
            _check_user(user)
        if not minutes > 0:
            raise ValueError("minutes must be more than 0")
        if issued_at is None:
            issued_at = datetime.now(UTC)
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
            {name: value for name, value in claims.items() if value},
            in_utc("issued_at", issued_at),
            minutes * 60,
        )
        return f"ws{audience.removeprefix('http')}?access_token={token}"

    async def revoke_tokens(
        self, user: str, issued_before: datetime | None = None
    ) -> None:
        """Refuses the user's tokens from before `issued_before`, and closes their
        sockets. Call it after you have committed a change that takes rights away. It
        does not undo an `add_user_to_group`: call `remove_user_from_group` for that.

        By default it covers every token that was signed before the call, and none that
        is signed after it, by this machine's clock. Raises Refused if the time is more
        than 300 seconds ahead of the gateway's.
        """
        path = f"{_user_path(user)}/:revokeTokens"
        if issued_before is None:
            cutoff = await self._end_of_this_millisecond()
        else:
            cutoff = _round_up(in_utc("issued_before", issued_before))
        text = cutoff.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        await self._rest.send("POST", path, query={"issuedBefore": text})

    async def empty(self) -> None:
        """Ends the hub's sessions and streams, and deletes its subscriptions, history
        and message ids. This can't be undone.

        A token that is still valid can use the hub again, so stop issuing them first.
        """
        await self._rest.send("POST", ":empty")

    async def publish(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
        excluded: Iterable[str] = (),
    ) -> bool:
        """Publishes a message, with the arguments of `Message`. Returns False if the
        hub has already published its id.

        Raises PayloadMismatch if the id had other content. Metadata travels in headers
        here, so an uppercase key or a comma in a value is a ValueError.

        `excluded` has the connection ids of members that must not get the message. With
        `excluded`, the message reaches only the group's other current members, and
        history does not keep it.
        """
        path = f"groups/{segment(group)}/:send"
        return await self._send(path, data, message_id, metadata, ttl_seconds, excluded)

    async def send_to_user(
        self,
        user: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
    ) -> bool:
        """Sends a message to all sessions of a user, such as each browser tab. The
        other arguments and the result are those of `publish`.

        The message reaches only sessions that exist now, and history does not keep it.
        The call succeeds even if the user has no session. If messages must wait for a
        user who is offline, give each user a group with history, and publish to that
        group.
        """
        path = f"{_user_path(user)}/:send"
        return await self._send(path, data, message_id, metadata, ttl_seconds)

    async def send_to_connection(
        self,
        connection_id: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
    ) -> bool:
        """Like `send_to_user`, but for one session. If that session has ended, nobody
        gets the message. History does not keep the message.
        """
        path = f"connections/{segment(connection_id)}/:send"
        return await self._send(path, data, message_id, metadata, ttl_seconds)

    async def send_to_all(
        self,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
        excluded: Iterable[str] = (),
    ) -> bool:
        """Like `send_to_user`, but for all sessions that the hub has now, except those
        whose connection ids are `excluded`. History does not keep the message.
        """
        path = ":send"
        return await self._send(path, data, message_id, metadata, ttl_seconds, excluded)

    async def add_user_to_group(self, user: str, group: str) -> None:
        """Adds the user's current sessions to a group. Raises NotFound if the user has
        no session.

        A membership ends with its session, so a later session is not a member. To add
        each new session, pass `groups` to `client_url`.
        """
        await self._rest.send("PUT", f"{_user_path(user)}/groups/{segment(group)}")

    async def remove_user_from_group(self, user: str, group: str) -> None:
        """Removes the user's current sessions from a group.

        A client can still come back if it has the role to join, or if its URL lists the
        group. To keep a user out, omit that role and that group from their new URLs,
        and call `revoke_tokens`.
        """
        await self._rest.send("DELETE", f"{_user_path(user)}/groups/{segment(group)}")

    async def close_user_connections(
        self, user: str, *, excluded: Iterable[str] = ()
    ) -> None:
        """Ends the user's current sessions, except those whose connection ids are
        `excluded`.

        The clients may reconnect. To keep a user out, stop giving them client URLs, and
        call `revoke_tokens`.
        """
        path = f"{_user_path(user)}/:closeConnections"
        await self._rest.send("POST", path, query=_excluding(excluded))

    async def close_connection(self, connection_id: str) -> None:
        """Ends one session, if it exists. The client may reconnect. To keep its user
        out, stop giving them client URLs, and call `revoke_tokens`.
        """
        await self._rest.send("DELETE", f"connections/{segment(connection_id)}")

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
        listing = Listing(self._rest, f"groups/{segment(group)}/messages", query)
        last_page: dict[str, Any] = {}
        messages = []
        while page := await listing.next_page():
            messages += page["value"]
            last_page = page
        return {**last_page, "value": messages}

    async def presence(self, group: str) -> list[dict[str, Any]]:
        """Returns all members of a group as the gateway's JSON, in the order of their
        `connectionId`. Each also has `away`, `metadata`, and `userId` if it has a user.

        A member is a session, so a user can be there twice. Raises NotFound if the
        group has no presence rule.
        """
        listing = Listing(self._rest, f"groups/{segment(group)}/presence", {})
        members = []
        while page := await listing.next_page():
            members += page["value"]
        return members

    async def stream(
        self,
        group: str,
        chunks: Source,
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

        `chunks` may also be a function that returns the iterable. It is called once the
        stream is open, and never if the stream was cancelled before.
        """
        if stream_id is None:
            stream_id = str(uuid.uuid4())
        return await StreamWriter(self._rest, group, stream_id, metadata).write(chunks)

    async def cancel_stream(
        self, group: str, stream_id: str, *, pending_seconds: int = 3600
    ) -> bool:
        """Stops a stream, and completes its job. Returns False if it is not open.

        If it has yet to open, the hub remembers this for `pending_seconds`, up to a
        day, and cancels it as it opens.
        """
        path = f"{stream_path(group, stream_id)}/:cancel"
        query = {"pendingSeconds": pending_seconds} if pending_seconds else {}
        try:
            response = await self._rest.send("POST", path, query=query)
        except NotFound:
            return False
        return response.status_code != HTTPStatus.ACCEPTED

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

        A pause goes on unless `paused` is given, so a worker can call this at each
        start. Raises Refused if the groups or `ordered` differ from those of the
        existing subscription.
        """
        body = {"groups": _strings("groups", groups), **_encode_settings(settings)}
        if start is not None:
            body["from"] = start
        return await self._object("PUT", _subscription_path(name), body)

    async def update_subscription(
        self, name: str, **settings: Unpack[SubscriptionSettings]
    ) -> dict[str, Any]:
        """Changes only the given settings, such as `paused=True`. `backlog_max=None`
        or `deliveries_per_second=None` removes that limit.
        """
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
        await self._rest.send("POST", f"{_subscription_path(name)}/:deleteSubscription")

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

    async def purge(
        self, name: str, state: MessageState, *, group: str | EllipsisType = ...
    ) -> int:
        """Drops all messages in one state. Returns their number, or 0 if the first
        response was lost.

        With the state "waiting", `group` drops only that group's messages. The held
        ones go at once, and are counted. The others go as the subscription reaches them.
        """
        query: dict[str, str] = {"state": state}
        if isinstance(group, str):
            query["group"] = group
        elif group is not ...:
            # A None, such as a missing `blockingGroup`, must not mean all groups.
            raise TypeError("group must be a string")
        response = await self._rest.send(
            "POST", f"{_subscription_path(name)}/:purge", query=query
        )
        return int(response.json()["purged"])

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """Calls any REST operation except `:pull`, and returns its JSON or None. `path`
        is below the hub, and percent-encoded.
        """
        if not (method.isascii() and method.isalpha()):
            raise ValueError(f"{method!r} is not an HTTP method")
        # httpx resolves these, so they would lead to another resource or hub.
        segments = path.partition("?")[0].partition("#")[0].split("/")
        if "." in segments or ".." in segments:
            raise ValueError(f"the path {path!r} has a dot segment")
        response = await self._rest.send(method.upper(), path.removeprefix("/"), body)
        return from_json(response.content) if response.content else None

    async def close(self) -> None:
        """Stops the workers, waits for them, and closes the connections. A later call
        opens new ones.
        """
        await Worker.stop_all(self._rest)
        await self._rest.transport.close()

    async def _send(
        self,
        path: str,
        data: Any,
        message_id: str | None,
        metadata: Mapping[str, str] | None,
        ttl_seconds: int | None,
        excluded: Iterable[str] = (),
    ) -> bool:
        body, headers = encode_send(data, message_id, metadata)
        query = _excluding(excluded)
        if ttl_seconds is not None:
            query["messageTtlSeconds"] = ttl_seconds
        response = await self._rest.send(
            "POST", path, body, query=query, headers=headers
        )
        return "x-oncewire-duplicate" not in response.headers

    async def _end_of_this_millisecond(self) -> datetime:
        """Waits for that time, and returns it. Tokens count whole milliseconds, so it
        separates those that were signed before this call from those signed after it.
        """
        end = _round_up(datetime.now(UTC) + datetime.resolution)
        # A timer can fire early. But a clock that is set back must not hold this up.
        for _ in range(CLOCK_CHECKS_MAX):
            if datetime.now(UTC) >= end:
                break
            await self._rest.transport.sleep(MILLISECOND.total_seconds())
        return end

    def _history_listing(self, group: str, position: str | None) -> Listing:
        query = {} if position is None else {"from": position}
        return Listing(self._rest, f"groups/{segment(group)}/messages", query)

    def _subscription_listing(self, name: str, state: MessageState) -> Listing:
        path = f"{_subscription_path(name)}/messages"
        return Listing(self._rest, path, {"state": state})

    async def _object(self, method: str, path: str, body: Any = None) -> dict[str, Any]:
        return dict((await self._rest.send(method, path, body)).json())


def _round_up(moment: datetime) -> datetime:
    """Rounds up to a whole millisecond."""
    return moment + (EPOCH - moment) % MILLISECOND


def _check_user(user: str) -> None:
    # The gateway would refuse a token for this user.
    if user in (".", "..") or user.strip() != user:
        raise ValueError(f"{user!r} is not a valid user")


def _user_path(user: str) -> str:
    path = f"users/{segment(user)}"
    _check_user(user)
    return path


def _excluding(excluded: Iterable[str]) -> dict[str, Any]:
    """Returns the query that leaves out these connection ids."""
    ids = _strings("excluded", excluded)
    return {"excluded": ids} if ids else {}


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
