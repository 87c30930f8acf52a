"""The operations on a hub, written once for `Hub` and `AsyncHub`."""

import functools
import os
import urllib.parse
import uuid
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from types import EllipsisType
from typing import Any, Literal, TypedDict, Unpack, overload

from .._errors import NotFound
from .._long_url import URL_BYTES_MAX, warn_of_long_url
from .._message import Message, encode_message, encode_send, encode_target
from .._signatures import HubOptions
from .latest import LatestValues, Send
from .publish_many import BatchPublisher
from .response import Response
from .rest import EPOCH, MILLISECOND, Listing, Rest, in_utc, request_identity, segment
from .route import parse_endpoint
from .stream import StreamWriter, stream_path
from .stream_feeder import Source
from .worker import Worker

MessageState = Literal["waiting", "leased", "delayed", "dead"]
CLOCK_CHECKS_MAX = 20
# The characters that a path and its query may have without an escape.
URL_PUNCTUATION = "%/?:@!$&'()*+,;="


class SubscriptionSettings(TypedDict, total=False):
    """The settings of a job queue (subscription). All of them are optional.

    Pass the settings as keyword arguments to `Hub.put_subscription` or
    `Hub.update_subscription`. Changing a setting never drops a stored job.

    ```python
    from oncewire_client import SubscriptionSettings

    settings: SubscriptionSettings = {"deliveries_max": 5, "ordered": True}
    hub.put_subscription("invoices", ["orders"], **settings)
    ```
    """

    ack_wait_seconds: int
    """The length of a lease, which is the time for which one worker holds a job. The
    default is 30 seconds.

    A worker extends the lease while your handler runs. If the worker crashes, its job
    waits for up to this long, and then for the pause in `backoff_seconds`.
    """
    deliveries_max: int
    """The number of attempts before a job becomes a *dead letter*, which no worker gets
    until you call `Hub.replay`. The default is 10.
    """
    backoff_seconds: Sequence[int]
    """The pauses between a job's attempts. The last pause repeats. The default is
    `[1, 5, 30]`.
    """
    outstanding_max: int
    """How many jobs all workers together may hold at once. The default is 100. Set it
    to at least the sum of your workers' `concurrency`.
    """
    deliveries_per_second: float | None
    """How many jobs may start each second (a rate limit). The default, `None`, means no
    limit.
    """
    retention_seconds: int
    """The age at which a job becomes a dead letter. The default is 7 days, and the
    maximum is 30 days.
    """
    backlog_max: int | None
    """The number of stored jobs, without dead letters, at which publishers have to
    wait. The default, `None`, means no limit.
    """
    backlog_bytes_max: int
    """The total size of the stored jobs, including dead letters, at which publishers
    have to wait. The default is 1 GiB.
    """
    delay_seconds: int
    """How long each job waits before a worker can get it. The default is 0. A change
    also applies to the jobs that are already waiting.
    """
    paused: bool
    """If true, workers get no new jobs. A new queue is not paused by default."""
    ordered: bool
    """If true, each group's jobs run one at a time and in order (FIFO). The default is
    false. You can't change this setting later, so each call of `Hub.put_subscription`
    must repeat it.
    """


class Operations:
    """What `Hub` and `AsyncHub` share. It awaits nothing but its transport."""

    def __init__(self, rest: Rest) -> None:
        self._rest = rest
        self._has_warned_of_long_url = False
        self._latest: dict[int, LatestValues] = {}
        """By process id, because a forked child must not wait for its parent's calls."""

    def client_url(
        self,
        *,
        user: str | EllipsisType = ...,
        roles: Iterable[str] = (),
        groups: Iterable[str] = (),
        minutes: float = 60,
        endpoint: str | None = None,
        issued_at: datetime | None = None,
    ) -> str:
        """Returns a WebSocket URL with an access token, with which a browser or a
        `Client` can connect.

        This method signs the token itself, and makes no request to the gateway.

        - `user` is the user's id. For an anonymous client, leave this argument out.
        - `roles` lists the client's permissions. Without roles, the client can't
          publish, and can't join a group by itself.
        - `groups` lists the groups that the client is put into when it connects.
        - `minutes` is how long the URL is valid, by default 60 minutes.
        - `endpoint` is the gateway's `http` or `https` address, if clients reach the
          gateway at another address than your server does.
        - `issued_at` is when the token's life begins, by default now. It needs a time
          zone.

        A user's permissions can change while you create a URL. To make sure that
        `revoke_tokens` covers that URL too, take the time before you read the
        permissions from your database, and pass that time as `issued_at`.

        Raises `ValueError` if `minutes` is not more than 0, or if `user` is `None` or
        empty, as it may be for a visitor who is logged out. A `user` also must not be
        `.` or `..`, or begin or end with white space.

        Proxies such as nginx refuse a URL above 8 KiB. This object's first such URL
        causes a `RuntimeWarning`.

        ```python
        url = hub.client_url(
            user="ada",
            roles=["webpubsub.sendToGroup.lobby"],
            groups=["lobby"],
        )
        ```
        """
        if user is not ...:
            # A visitor who is logged out must not get the roles that a user would.
            if not isinstance(user, str) or not user:
                raise ValueError(
                    "user must be a string that is not empty. Refuse a visitor who is "
                    "logged out, or leave out user for an anonymous client"
                )
            _check_user(user)
        if not minutes > 0:
            raise ValueError("minutes must be more than 0")
        if issued_at is None:
            issued_at = datetime.now(UTC)
        base = self._rest.endpoint if endpoint is None else parse_endpoint(endpoint)
        audience = f"{base}/client/hubs/{self._rest.hub}"
        claims = {
            "aud": audience,
            "sub": None if user is ... else user,
            "role": _strings("roles", roles),
            "webpubsub.group": _strings("groups", groups),
        }
        token = self._rest.sign(
            {name: value for name, value in claims.items() if value},
            in_utc("issued_at", issued_at),
            minutes * 60,
        )
        url = f"ws{audience.removeprefix('http')}?access_token={token}"
        if len(url) > URL_BYTES_MAX and not self._has_warned_of_long_url:
            self._has_warned_of_long_url = True
            warn_of_long_url(len(url))
        return url

    async def revoke_tokens(
        self, user: str, issued_before: datetime | None = None
    ) -> None:
        """Invalidates a user's earlier tokens, and closes the WebSockets that use them.

        Call this method after you have committed a change that takes permissions away
        from the user. To ban a user, first stop giving them client URLs. Revoking does
        not undo `add_user_to_group`, so call `remove_user_from_group` for that.

        By default, the gateway rejects every token that was signed before this call,
        and no token that is signed after it, by this machine's clock. To choose another
        time, pass `issued_before`, with a time zone. Raises `Refused` if the time is
        more than 300 seconds ahead of the gateway's clock.

        ```python
        await hub.revoke_tokens("ada")
        ```
        """
        path = f"{_user_path(user)}/:revokeTokens"
        if issued_before is None:
            cutoff = await self._end_of_this_millisecond()
        else:
            cutoff = _round_up(in_utc("issued_before", issued_before))
        text = cutoff.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        await self._rest.send("POST", path, query={"issuedBefore": text})

    async def empty(self) -> None:
        """Deletes the hub's data, for example when a customer leaves. You can't undo
        this.

        The gateway ends the hub's sessions and streams, and deletes the hub's job
        queues (subscriptions), history and message ids. A client whose token is still
        valid can use the hub again, so stop issuing tokens first.

        ```python
        await hub.empty()
        ```
        """
        await self._rest.send("POST", ":empty")

    @overload
    async def publish(
        self,
        group: str,
        data: Any,
        *,
        latest: Literal[False] = False,
        **options: Unpack[HubOptions],
    ) -> bool: ...

    @overload
    async def publish(
        self, group: str, data: Any, *, latest: bool, **options: Unpack[HubOptions]
    ) -> bool | None: ...

    async def publish(
        self,
        group: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
        excluded: Iterable[str] = (),
        latest: bool = False,
    ) -> bool | None:
        """Publishes a message to all members of a group (channel).

        A `str` is sent as text, `bytes` as binary data, and any other `data` as JSON.
        `Message` describes `data`, `message_id`, `metadata` and `ttl_seconds` in full.

        To leave out some members, such as the sender, list their connection ids in
        `excluded`. The message then reaches only the group's other current members and
        its job queues, and history does not keep the message.

        Returns `True` if this call has published the message, and `False` if the hub
        had already published a message with this `message_id`. Raises `PayloadMismatch`
        if that earlier message had different content.

        Pass `latest=True` if only the group's newest value matters, as on a dashboard.
        The message then replaces your server's earlier `latest` message, for each member
        that has not acknowledged that one. This object sends one such value for each
        group at a time, and keeps at most one more waiting. If a newer value replaces
        the waiting one, the waiting call returns `None`, and has published nothing. A
        later `publish` without `latest` to the same group waits for both values.

        That wait uses up `retry_seconds`, and can double the call's longest time. If a
        `latest` call was cancelled or raised `OutcomeUnknown`, the group's next
        `publish` first repeats that request, and raises `Unavailable` if it gets no
        answer. So the old value may still be published, but once and in order. This
        object remembers such requests for 1,000 groups.

        This method sends `metadata` in HTTP headers. So a key may have only lowercase
        ASCII letters, digits and `_.-`. A value must be printable ASCII, without
        commas, and without spaces at its ends. Other metadata raises `ValueError`.

        ```python
        is_new = await hub.publish("orders", {"id": 17}, message_id="order-17")
        ```
        """
        path = f"groups/{segment(group)}/:send"
        send = self._prepare_send(
            path, data, message_id, metadata, ttl_seconds, excluded, latest
        )
        pid = os.getpid()
        if pid not in self._latest:
            self._latest.setdefault(pid, LatestValues(self._rest))
        values = self._latest[pid]
        if not latest:
            return _is_new(await values.publish_behind(group, send))
        response = await values.publish(group, send)
        return None if response is None else _is_new(response)

    async def send_to_user(
        self,
        user: str,
        data: Any,
        *,
        message_id: str | None = None,
        metadata: Mapping[str, str] | None = None,
        ttl_seconds: int | None = None,
    ) -> bool:
        """Sends a message to a specific user, in all of their sessions, such as each
        browser tab.

        The message reaches only the sessions that exist now, and history does not keep
        it. The call succeeds even if the user has no session. If messages must wait for
        a user who is offline, give each user a group with history, and publish to that
        group.

        The other arguments, the result and the errors are those of `publish`, but there
        is no `latest`.

        ```python
        await hub.send_to_user("ada", "Your export is ready")
        ```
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
        """Sends a message to one session, such as one browser tab.

        If that session has ended, nobody gets the message. History does not keep the
        message. The other arguments, the result and the errors are those of `publish`.

        ```python
        for member in await hub.presence("lobby"):
            connection_id = member["connectionId"]
            await hub.send_to_connection(connection_id, {"you": connection_id})
        ```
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
        """Broadcasts a message to all sessions that the hub has now.

        To leave out some sessions, list their connection ids in `excluded`. History
        does not keep the message. The other arguments, the result and the errors are
        those of `publish`.

        ```python
        await hub.send_to_all({"maintenanceInMinutes": 5})
        ```
        """
        path = ":send"
        return await self._send(path, data, message_id, metadata, ttl_seconds, excluded)

    async def add_user_to_group(self, user: str, group: str) -> None:
        """Adds a user's current sessions to a group.

        A membership ends with its session, so the user's later sessions are not
        members. To add each new session too, pass `groups` to `client_url`.

        Raises `NotFound` if the user has no session.

        ```python
        await hub.add_user_to_group("ada", "staff")
        ```
        """
        await self._rest.send("PUT", f"{_user_path(user)}/groups/{segment(group)}")

    async def remove_user_from_group(self, user: str, group: str) -> None:
        """Removes a user's current sessions from a group.

        Oncewire's client libraries report a gap in the group to their application.

        The user's client can still come back if it has the role to join the group, or
        if its URL lists the group. To keep the user out, omit that role and that group
        from their new URLs, and call `revoke_tokens`.

        ```python
        await hub.remove_user_from_group("ada", "staff")
        ```
        """
        await self._rest.send("DELETE", f"{_user_path(user)}/groups/{segment(group)}")

    async def close_user_connections(
        self, user: str, *, excluded: Iterable[str] = ()
    ) -> None:
        """Disconnects a user, by ending all of their current sessions.

        To keep some sessions, list their connection ids in `excluded`. The user's
        clients may reconnect. To keep the user out, stop giving them client URLs, and
        call `revoke_tokens`.

        ```python
        await hub.close_user_connections("bob")
        ```
        """
        path = f"{_user_path(user)}/:closeConnections"
        await self._rest.send("POST", path, query=_excluding(excluded))

    async def close_connection(self, connection_id: str) -> None:
        """Disconnects one client, by ending its session.

        The call also succeeds if the session does not exist. The client may reconnect.
        To keep its user out, stop giving them client URLs, and call `revoke_tokens`.

        ```python
        for member in await hub.presence("lobby"):
            if "userId" not in member:
                await hub.close_connection(member["connectionId"])
        ```
        """
        await self._rest.send("DELETE", f"connections/{segment(connection_id)}")

    async def publish_many(self, messages: Iterable[Message]) -> int:
        """Publishes any number of messages in order, and returns how many they were.

        This is much faster than one `publish` for each message, because it sends them
        in batches. It reads `messages` one batch at a time, and each batch has its own
        `retry_seconds`. History and job queues treat the messages as separate ones.

        Unlike `transaction`, this call is not atomic. If it fails, it raises
        `PublishManyError`, which says how many messages are published.

        ```python
        from oncewire_client import Message

        users = ["ada", "bob"]
        await hub.publish_many(Message(f"inbox.{user}", "Hi") for user in users)
        ```
        """
        return await BatchPublisher(self._rest, self._prepare_message).publish(messages)

    async def transaction(
        self,
        messages: Iterable[Message],
        *,
        request_id: str | None = None,
        first_sent: datetime | None = None,
    ) -> None:
        """Publishes 1 to 100 messages atomically: either all of them, or none.

        If the hub has already published the `Message.message_id` of a message, the
        gateway leaves that message out, and publishes the others. Raises
        `PayloadMismatch` if that id had different content.

        To repeat a transaction safely after your program restarts, store a `request_id`
        and the time `first_sent` before the first call. Then pass both in each call.
        The id has 1 to 256 visible ASCII characters, and the time needs a time zone.
        Passing only one of the two raises `ValueError`. If you repeat the call so late
        that the gateway may have forgotten the id, the call publishes nothing, and
        raises `OutcomeUnknown`.

        ```python
        from oncewire_client import Message

        order = Message("orders", {"id": 17})
        receipt = Message("inbox.ada", "Thank you for your order")
        await hub.transaction([order, receipt])
        ```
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
        """Returns a group's most recent messages, by default the last 50.

        The result is the gateway's JSON, which your route can pass on to a browser:

        - `value` lists the messages, oldest first. The list can be longer than `last`,
          because the gateway avoids cutting a transaction or a stream in two.
        - `before` is the position for loading older messages: pass it as the argument
          `before`. The field is absent if there are no older messages.
        - `end` is the position for loading newer messages: pass it to `history_after`.

        Raises `NotFound` if history is not turned on for the group.

        ```python
        page = await hub.history("lobby", last=20)
        print([message.get("data") for message in page["value"]])
        if "before" in page:
            older = await hub.history("lobby", last=20, before=page["before"])
        ```
        """
        query = {"last": last, "before": before} if before else {"last": last}
        listing = Listing(self._rest, f"groups/{segment(group)}/messages", query)
        last_page: dict[str, Any] = {}
        messages = []
        while page := await listing.next_page():
            messages += page["value"]
            last_page = page
        return {**last_page, "value": messages}

    async def delete_history(self, group: str) -> None:
        """Deletes all messages in a group's history. You can't undo this.

        Members keep the messages that they have received, and still get those that are
        waiting for delivery to them. Job queues (subscriptions) keep their jobs.

        ```python
        await hub.delete_history("lobby")
        ```
        """
        await self._rest.send("POST", f"groups/{segment(group)}/:deleteHistory")

    async def presence(self, group: str) -> list[dict[str, Any]]:
        """Lists who is online in a group.

        Each member is a dictionary with the gateway's JSON, and the list is sorted by
        `connectionId`. A member also has `metadata`, and `away`, which is true while
        the gateway can't reach the client. Unless the client is anonymous, the member
        has a `userId`. A member is a session, so a user with two tabs is listed twice.

        Raises `NotFound` if presence is not turned on for the group.

        ```python
        members = await hub.presence("lobby")
        print({member.get("userId") for member in members if not member["away"]})
        ```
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
        """Sends a message to a group piece by piece, such as an AI model's answer.

        `chunks` is an iterable or an asynchronous iterable. Each chunk becomes one part
        of the stream, except that `None` and empty strings are skipped. `chunks` may
        also be a function that returns the iterable. That function is called once the
        stream is open, and never if the stream was cancelled before then.

        `stream_id` identifies the stream, for example for `cancel_stream`, and is
        random by default. `metadata` has your own keys and values for the stream's
        receivers.

        Returns `True` if the stream is complete, and `False` if it was cancelled.
        Raises `StreamEnded` if the id was used before.

        If your iterator raises an exception, the stream is aborted, and this call
        raises that exception. The group's members never see the exception's text. Your
        iterator is closed in every case, but a blocking iterator only after its `next`
        has returned.

        Chunks are sent in batches, and reading pauses while 64 KiB are unsent. This
        call notices a cancellation within about a second.

        ```python
        words = ["Hello, ", "Ada"]
        is_complete = await hub.stream("answers", words, stream_id="answer-1")
        ```
        """
        if stream_id is None:
            stream_id = str(uuid.uuid4())
        return await StreamWriter(self._rest, group, stream_id, metadata).write(chunks)

    async def cancel_stream(
        self, group: str, stream_id: str, *, pending_seconds: int = 3600
    ) -> bool:
        """Stops a stream, for example when a user clicks Stop.

        If the stream belongs to a job, the gateway also completes that job. Returns
        `True` if the stream was open, and otherwise `False`.

        If the stream has not opened yet, the hub remembers the cancellation, and
        cancels the stream as it opens. `pending_seconds` says for how long: by default
        an hour, and at most a day. With 0, the hub does not remember the cancellation.

        ```python
        was_open = await hub.cancel_stream("answers", "answer-1")
        ```
        """
        path = f"{stream_path(group, stream_id)}/:cancel"
        query = {"pendingSeconds": pending_seconds} if pending_seconds else {}
        try:
            response = await self._rest.send("POST", path, query=query)
        except NotFound:
            return False
        return response.status != HTTPStatus.ACCEPTED

    async def put_subscription(
        self,
        name: str,
        groups: Iterable[str],
        *,
        start: str | None = None,
        **settings: Unpack[SubscriptionSettings],
    ) -> dict[str, Any]:
        """Creates a job queue (subscription), or replaces all settings of an existing
        one.

        `groups` lists up to 10 names or patterns of groups, whose messages become jobs.
        `SubscriptionSettings` describes the `settings` and their defaults. Returns the
        queue as `get_subscription` does.

        `start` says where a new queue begins, and has no effect on an existing queue.
        With `"new"`, the default, the queue takes only future messages. With `"first"`,
        it also takes all messages that the gateway's log retention (experimental) has
        kept. With a position, it takes the kept messages after that position.

        A worker can call this method each time it starts, because a paused queue stays
        paused unless you pass `paused`. Raises `Refused` if `groups` or `ordered`
        differ from those of the existing queue.

        ```python
        await hub.put_subscription("invoices", ["orders"], deliveries_max=5)
        ```
        """
        body = {"groups": _strings("groups", groups), **_encode_settings(settings)}
        if start is not None:
            body["from"] = start
        return await self._object("PUT", _subscription_path(name), body)

    async def update_subscription(
        self, name: str, **settings: Unpack[SubscriptionSettings]
    ) -> dict[str, Any]:
        """Changes some settings of a job queue (subscription), and keeps the others.

        `SubscriptionSettings` describes the `settings`. To remove a limit, pass
        `backlog_max=None` or `deliveries_per_second=None`. Returns the queue as
        `get_subscription` does. Raises `NotFound` if the queue does not exist.

        ```python
        await hub.update_subscription("invoices", paused=True)
        ```
        """
        return await self._object(
            "PATCH", _subscription_path(name), _encode_settings(settings)
        )

    async def get_subscription(self, name: str) -> dict[str, Any]:
        """Returns the settings and counters of a job queue (subscription).

        The result is the gateway's JSON, so its keys are in camel case, such as
        `ackWaitSeconds`. The counters include `waiting`, `leased` and `dead`, which are
        the numbers of jobs in those states. Raises `NotFound` if the queue does not
        exist.

        ```python
        queue = await hub.get_subscription("invoices")
        print(queue["waiting"], "jobs are waiting")
        ```
        """
        return await self._object("GET", _subscription_path(name))

    async def list_subscriptions(self) -> list[dict[str, Any]]:
        """Returns all job queues (subscriptions) of the hub, each in the form that
        `get_subscription` returns.

        ```python
        for queue in await hub.list_subscriptions():
            print(queue["name"], queue["waiting"])
        ```
        """
        return list((await self._object("GET", "subscriptions"))["value"])

    async def delete_subscription(self, name: str) -> None:
        """Deletes a job queue (subscription) with all its jobs.

        The call also succeeds if the queue does not exist.

        ```python
        await hub.delete_subscription("invoices")
        ```
        """
        await self._rest.send("POST", f"{_subscription_path(name)}/:deleteSubscription")

    async def replay(self, name: str, keys: Iterable[str] | EllipsisType = ...) -> int:
        """Retries dead letters, which are the jobs that a job queue has given up on.

        The jobs go to the end of the queue `name`. To retry only some dead letters,
        list the `Job.key` of each in `keys`. By default, all dead letters are retried.
        `keys=None` raises `TypeError`, so that a missing value can't retry them all.

        Returns the number of jobs that were queued again. If the gateway's first
        response was lost and the library had to retry, the jobs are still queued, but
        the result is 0.

        ```python
        count = await hub.replay("invoices")
        ```
        """
        body = {} if keys is ... else {"keys": _strings("keys", keys)}
        return int(
            (await self._object("POST", f"{_subscription_path(name)}/:replay", body))[
                "replayed"
            ]
        )

    async def purge(
        self,
        name: str,
        state: MessageState,
        *,
        group: str | EllipsisType = ...,
        keys: Iterable[str] | EllipsisType = ...,
    ) -> int:
        """Deletes all jobs of a job queue (subscription) that are in one state.

        `subscription_messages` explains the states. Returns the number of deleted jobs.
        If the gateway's first response was lost and the library had to retry, the jobs
        are still deleted, but the result is 0.

        With the state `"waiting"`, you can pass `group` to delete only that group's
        jobs. The result then includes only the *held* jobs: those that an ordered queue
        has already set aside behind an earlier job of the group. The gateway deletes
        the held jobs at once, and the group's other jobs when the queue reaches them.

        With the state `"dead"`, you can list the `Job.key` of some dead letters in
        `keys` to delete only those. `group=None` and `keys=None` raise `TypeError`, so
        that a missing value can't delete all jobs.

        ```python
        count = await hub.purge("invoices", "dead")
        ```
        """
        query: dict[str, str] = {"state": state}
        if isinstance(group, str):
            query["group"] = group
        elif group is not ...:
            # A None, such as a missing `blockingGroup`, must not mean all groups.
            raise TypeError("group must be a string")
        body = None if keys is ... else {"keys": _strings("keys", keys)}
        response = await self._rest.send(
            "POST", f"{_subscription_path(name)}/:purge", body, query=query
        )
        return int(response.json()["purged"])

    async def request(self, method: str, path: str, body: Any = None) -> Any:
        """Calls an operation of the gateway's REST API that has no method here.

        `path` is the part of the URL after `/api/hubs/{hub}/`, and you must
        percent-encode the names in it. `body` is sent as JSON, unless it is `bytes`.
        Returns the parsed JSON of the response, or `None` if the response has no body.

        Don't use this method for `:pull`, but call `work` instead. Raises `ValueError`
        if `path` has a segment `.` or `..`.

        ```python
        members = await hub.request("GET", "groups/lobby/connections")
        ```
        """
        if not (method.isascii() and method.isalpha()):
            raise ValueError(f"{method!r} is not an HTTP method")
        path = path.partition("#")[0]
        # A proxy may resolve these, so they would lead to another resource or hub.
        segments = path.partition("?")[0].split("/")
        if "." in segments or ".." in segments:
            raise ValueError(f"the path {path!r} has a dot segment")
        path = urllib.parse.quote(path.removeprefix("/"), safe=URL_PUNCTUATION)
        response = await self._rest.send(method.upper(), path, body)
        return response.json() if response.content else None

    async def close(self) -> None:
        """Stops this object's workers, waits for them, and closes its HTTP connections.

        You can keep using the object afterwards, because a later call opens new
        connections.

        ```python
        await hub.close()
        ```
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
        send = self._prepare_send(
            path, data, message_id, metadata, ttl_seconds, excluded
        )
        return _is_new(await send())

    def _prepare_message(self, message: Message) -> Send:
        return self._prepare_send(
            _send_path(message),
            message.data,
            message.message_id,
            message.metadata,
            message.ttl_seconds,
            excluded=(),
        )

    def _prepare_send(
        self,
        path: str,
        data: Any,
        message_id: str | None,
        metadata: Mapping[str, str] | None,
        ttl_seconds: int | None,
        excluded: Iterable[str],
        latest: bool = False,
    ) -> Send:
        body, headers = encode_send(data, message_id, metadata)
        query = _excluding(excluded)
        if ttl_seconds is not None:
            query["messageTtlSeconds"] = ttl_seconds
        if latest:
            query["latest"] = "true"
        return functools.partial(
            self._rest.send, "POST", path, body, query=query, headers=headers
        )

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


def _is_new(response: Response) -> bool:
    return "x-oncewire-duplicate" not in response.headers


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


def _send_path(message: Message) -> str:
    match list(encode_target(message).items()):
        case [("group", group)]:
            return f"groups/{segment(group)}/:send"
        case [("user", user)]:
            return f"{_user_path(user)}/:send"
        case [("connection", connection_id)]:
            return f"connections/{segment(connection_id)}/:send"
        case [("all", True)]:
            return ":send"
    raise ValueError("a message must have exactly one target")


def _excluding(excluded: Iterable[str]) -> dict[str, Any]:
    """Returns the query that leaves out these connection ids."""
    ids = _strings("excluded", excluded)
    return {"excluded": ids} if ids else {}


def _subscription_path(name: str) -> str:
    return f"subscriptions/{segment(name)}"


def _strings(name: str, values: Iterable[str]) -> list[str]:
    problem = f"{name} must be a list of strings"
    if values is None or isinstance(values, str):
        raise TypeError(problem)
    strings = list(values)
    if not all(isinstance(value, str) for value in strings):
        raise TypeError(problem)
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
