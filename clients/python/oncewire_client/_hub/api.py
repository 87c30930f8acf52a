"""`Hub` and `AsyncHub`."""

import functools
import math
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Concatenate, Self, cast

from .._signatures import HubPublish
from .._threads import blocking, run_blocking
from .blocking_transport import BlockingTransport
from .handlers import AsyncHandler, AsyncHook, Handler, Hook, TaskWorker, ThreadWorker
from .operations import MessageState, Operations
from .rest import RETRY_SECONDS, Listing, Rest
from .worker import GRACE_SECONDS, Options


class AsyncHub(Operations):
    """The client for back ends and workers that use asyncio. It creates client URLs,
    publishes messages, reads history and runs jobs.

    `AsyncHub` calls the gateway's REST API with your access key, and has the same
    methods as the blocking `Hub`. It connects at its first request, so you can keep it
    in a global variable. Leaving an `async with` block calls `close`.

    `AsyncHub` retries a failed call for you, and the call still takes effect at most
    once. If the call fails in the end, it raises `Refused`, `Unavailable` or
    `OutcomeUnknown`.

    ```python
    from oncewire_client import AsyncHub

    async with AsyncHub("chat") as hub:
        await hub.publish("lobby", {"text": "Hello"})
    ```
    """

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = RETRY_SECONDS,
    ) -> None:
        """Creates a client for the hub `name`, without making a request.

        - `name` has a letter, and then up to 127 more characters, such as letters,
          digits and `_`. It can't contain `-`.
        - `connection_string` has the form `Endpoint=…;AccessKey=…;`. By default, it is
          read from the environment variable `ONCEWIRE_CONNECT`.
        - `retry_seconds` is how long a failed call is retried, by default 10 seconds.
          It may be `math.inf`. Whatever you choose, an open stream retries for at least
          60 seconds, and a worker retries forever.

        The timeouts and the connection limit are those of `Hub`, except that the limit
        applies to each event loop.

        Raises `ValueError` if an argument is invalid, or if there is no connection
        string.
        """
        # aiohttp takes longer to import than all the rest, and only this class needs it.
        from .async_transport import AsyncTransport

        super().__init__(Rest(name, connection_string, retry_seconds, AsyncTransport()))

    # pdoc omits what a class only inherits from a private class.
    client_url = Operations.client_url
    revoke_tokens = Operations.revoke_tokens
    empty = Operations.empty
    publish = Operations.publish
    send_to_user = Operations.send_to_user
    send_to_connection = Operations.send_to_connection
    send_to_all = Operations.send_to_all
    add_user_to_group = Operations.add_user_to_group
    remove_user_from_group = Operations.remove_user_from_group
    close_user_connections = Operations.close_user_connections
    close_connection = Operations.close_connection
    publish_many = Operations.publish_many
    transaction = Operations.transaction
    history = Operations.history
    delete_history = Operations.delete_history
    presence = Operations.presence
    stream = Operations.stream
    cancel_stream = Operations.cancel_stream
    put_subscription = Operations.put_subscription
    update_subscription = Operations.update_subscription
    get_subscription = Operations.get_subscription
    list_subscriptions = Operations.list_subscriptions
    delete_subscription = Operations.delete_subscription
    replay = Operations.replay
    purge = Operations.purge
    request = Operations.request
    close = Operations.close

    async def history_after(
        self, group: str, position: str | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields the messages in a group's history after a position, oldest first.

        `position` is a bookmark, such as the field `end` from `history`, or an
        `AsyncJob.position`. Without a position, you get all messages that the group's
        history has kept. Each message is the gateway's JSON.

        The loop raises `Compacted` if some messages after the position may be gone, and
        `NotFound` if history is not turned on for the group.

        ```python
        async for message in hub.history_after("lobby"):
            print(message.get("data"))
        ```
        """
        listing = self._history_listing(group, position)
        while page := await listing.next_page():
            for message in page["value"]:
                yield message

    async def subscription_messages(
        self, name: str, state: MessageState
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields the jobs of a job queue (subscription) that are in one state, without
        taking them from the workers.

        `state` is `"waiting"`, `"leased"` (a worker has the job), `"delayed"` (the job
        waits for another attempt) or `"dead"` (the queue has given up on the job). Each
        job is the gateway's JSON, with fields such as `key`, `attempts` and `reason`.

        ```python
        async for dead in hub.subscription_messages("invoices", "dead"):
            print(dead["key"], dead.get("reason"))
        ```
        """
        listing = self._subscription_listing(name, state)
        while page := await listing.next_page():
            for message in page["value"]:
                yield message

    async def work(
        self,
        subscription: str,
        handler: AsyncHandler,
        *,
        concurrency: int = 1,
        worker: str | None = None,
        around: AsyncHook | None = None,
        grace_seconds: float = GRACE_SECONDS,
        renew_for_seconds: float = math.inf,
    ) -> None:
        """Runs a worker, which calls `handler` for each job of a job queue
        (subscription). This call lasts until the worker stops.

        Each handler runs in its own task. A job is completed when your handler returns.
        If the handler raises an exception, the job is abandoned: the gateway delivers
        it again later, until the job has used up its attempts. The worker waits through
        any outage of the gateway, but raises `Refused` errors, such as `NotFound` if
        the queue does not exist.

        ```python
        from oncewire_client import AsyncJob

        async def send_invoice(job: AsyncJob) -> None:
            print("Sending an invoice for", job.data)

        await hub.put_subscription("invoices", ["orders"])
        await hub.work("invoices", send_invoice, concurrency=8)
        ```

        The options and their defaults are those of `Hub.work`, except that `around`
        must return an asynchronous context manager.

        **Cancelled jobs.** While your handler runs, the worker keeps extending the
        job's *lease*, which reserves the job for this worker. The worker stops
        extending leases while the event loop is blocked. It cancels the handler's task
        if the lease is lost, or once the handler has run for `renew_for_seconds`.

        **Handlers that hang.** A handler takes one of the `concurrency` slots until it
        returns. If the handlers in all slots are still running `grace_seconds` after
        their time limit, this call raises `WorkerStuck`. If you made the call in the
        main thread, and the handlers then keep Python from exiting, the worker ends the
        process with status 1.

        **Stopping.** To stop the worker, cancel this call, call `close`, or send
        SIGTERM. After SIGTERM, the worker raises `SystemExit`. SIGTERM works only if a
        worker runs in the main thread, and your program does not handle that signal
        itself.

        A stopping worker gives back the jobs that it has not begun, and gives the
        others `grace_seconds` to finish. A second signal or cancellation ends that
        time, unless it comes within a second of the first. The worker then cancels the
        remaining handlers. Each of their jobs is abandoned once its handler has
        stopped, or when the process exits.
        """
        options = Options(
            subscription, concurrency, worker, grace_seconds, renew_for_seconds
        )
        await TaskWorker(self._rest, options, handler, around).run()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _direct[**P, T](
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], T]:
    """Forwards a method that does no I/O."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._async, *args, **kwargs)

    return call


class Hub:
    """The client for back ends and workers. It creates client URLs, publishes messages,
    reads history and runs jobs.

    `Hub` calls the gateway's REST API with your access key. Each call is a blocking
    HTTP request in the caller's thread, without an event loop. For asyncio, use
    `AsyncHub`.

    A `Hub` connects at its first request, so you can keep it in a global variable.
    Threads and greenlets can share a `Hub`, and it keeps working after a fork. Leaving
    a `with` block calls `close`.

    `Hub` retries a failed call for you, and the call still takes effect at most once.
    If the call fails in the end, it raises `Refused`, `Unavailable` or
    `OutcomeUnknown`.

    ```python
    from oncewire_client import Hub

    with Hub("chat") as hub:
        hub.publish("lobby", {"text": "Hello"})
    ```
    """

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = RETRY_SECONDS,
    ) -> None:
        """Creates a client for the hub `name`, without making a request.

        - `name` has a letter, and then up to 127 more characters, such as letters,
          digits and `_`. It can't contain `-`.
        - `connection_string` has the form `Endpoint=…;AccessKey=…;`. By default, it is
          read from the environment variable `ONCEWIRE_CONNECT`.
        - `retry_seconds` is how long a failed call is retried, by default 10 seconds.
          It may be `math.inf`. Whatever you choose, an open stream retries for at least
          60 seconds, and a worker retries forever.

        **Timeouts.** By default, a call waits at most 25 seconds: 10 for retries, about
        5 for the last attempt, and up to 10 for a large upload. A higher
        `retry_seconds` also gives an upload more time. On top of that, an attempt gets
        5 seconds to connect, which doubles after each timeout, up to 20 seconds. In
        this class, that limit applies to each address of the host, and not to the DNS
        lookup. Retries cause at most one warning in 30 seconds.

        **Connection limit.** Up to 100 requests run at a time, not counting workers,
        jobs and streams. A further call waits for its turn. It raises `Unavailable`
        only if the gateway answers no call for `retry_seconds`, and for at least 5
        seconds.

        Raises `ValueError` if an argument is invalid, or if there is no connection
        string.
        """
        self._rest = Rest(name, connection_string, retry_seconds, BlockingTransport())
        self._async = Operations(self._rest)

    client_url = _direct(Operations.client_url)
    revoke_tokens = blocking(Operations.revoke_tokens)
    empty = blocking(Operations.empty)
    publish = cast(HubPublish, blocking(Operations.publish))
    send_to_user = blocking(Operations.send_to_user)
    send_to_connection = blocking(Operations.send_to_connection)
    send_to_all = blocking(Operations.send_to_all)
    add_user_to_group = blocking(Operations.add_user_to_group)
    remove_user_from_group = blocking(Operations.remove_user_from_group)
    close_user_connections = blocking(Operations.close_user_connections)
    close_connection = blocking(Operations.close_connection)
    publish_many = blocking(Operations.publish_many)
    transaction = blocking(Operations.transaction)
    history = blocking(Operations.history)
    delete_history = blocking(Operations.delete_history)
    presence = blocking(Operations.presence)
    stream = blocking(Operations.stream)
    cancel_stream = blocking(Operations.cancel_stream)
    put_subscription = blocking(Operations.put_subscription)
    update_subscription = blocking(Operations.update_subscription)
    get_subscription = blocking(Operations.get_subscription)
    list_subscriptions = blocking(Operations.list_subscriptions)
    delete_subscription = blocking(Operations.delete_subscription)
    replay = blocking(Operations.replay)
    purge = blocking(Operations.purge)
    request = blocking(Operations.request)
    close = blocking(Operations.close)

    def history_after(
        self, group: str, position: str | None = None
    ) -> Iterator[dict[str, Any]]:
        """Yields the messages in a group's history after a position, oldest first.

        `position` is a bookmark, such as the field `end` from `history`, or a
        `Job.position`. Without a position, you get all messages that the group's
        history has kept. Each message is the gateway's JSON.

        The loop raises `Compacted` if some messages after the position may be gone, and
        `NotFound` if history is not turned on for the group.

        ```python
        for message in hub.history_after("lobby"):
            print(message.get("data"))
        ```
        """
        return _messages(self._async._history_listing(group, position))

    def subscription_messages(
        self, name: str, state: MessageState
    ) -> Iterator[dict[str, Any]]:
        """Yields the jobs of a job queue (subscription) that are in one state, without
        taking them from the workers.

        `state` is `"waiting"`, `"leased"` (a worker has the job), `"delayed"` (the job
        waits for another attempt) or `"dead"` (the queue has given up on the job). Each
        job is the gateway's JSON, with fields such as `key`, `attempts` and `reason`.

        ```python
        for dead in hub.subscription_messages("invoices", "dead"):
            print(dead["key"], dead.get("reason"))
        ```
        """
        return _messages(self._async._subscription_listing(name, state))

    def work(
        self,
        subscription: str,
        handler: Handler,
        *,
        concurrency: int = 1,
        worker: str | None = None,
        around: Hook | None = None,
        grace_seconds: float = GRACE_SECONDS,
        renew_for_seconds: float = math.inf,
    ) -> None:
        """Runs a worker, which calls `handler` for each job of a job queue
        (subscription). This call blocks until the worker stops.

        The handlers run in a pool of threads. A job is completed when your handler
        returns. If the handler raises an exception, the job is abandoned: the gateway
        delivers it again later, until the job has used up its attempts. The worker
        waits through any outage of the gateway, but raises `Refused` errors, such as
        `NotFound` if the queue does not exist.

        ```python
        from oncewire_client import Job

        def send_invoice(job: Job) -> None:
            print("Sending an invoice for", job.data)

        hub.put_subscription("invoices", ["orders"])
        hub.work("invoices", send_invoice, concurrency=8)
        ```

        - `concurrency` is how many handlers may run at once, from 1 (the default) to
          1,000.
        - `worker` is the name that operators see next to this worker's jobs. By
          default, it is the host name and the process id.
        - `around` is a function that takes the job, and returns a context manager. The
          handler runs inside that context manager.
        - `grace_seconds` is how long running jobs may take to finish when the worker
          stops, by default 25 seconds.
        - `renew_for_seconds` is the time limit for a handler. By default, there is
          none.

        **Cancelled jobs.** While your handler runs, the worker keeps extending the
        job's *lease*, which reserves the job for this worker. The worker cancels the
        job if the lease is lost, or at the time limit. Python can't cancel a thread, so
        the worker sets `Job.cancelled` instead, and the job's methods then raise
        `LeaseLost`.

        **Handlers that hang.** A handler takes one of the `concurrency` slots until it
        returns. If the handlers in all slots are still running `grace_seconds` after
        their time limit, this call raises `WorkerStuck`. If you made the call in the
        main thread, and the handlers then keep Python from exiting, the worker ends the
        process with status 1.

        **Stopping.** To stop the worker, press Ctrl-C, call `close`, or send SIGTERM.
        After SIGTERM, this call raises `SystemExit`. SIGTERM works only if a worker
        runs in the main thread, and your program does not handle that signal itself.

        A stopping worker gives back the jobs that it has not begun, and gives the
        others `grace_seconds` to finish. A second signal ends that time, unless it
        comes within a second of the first. The worker then cancels the remaining jobs,
        and waits up to 3 seconds for their handlers. Each of those jobs is abandoned
        once its handler has stopped, or when the process exits.
        """
        options = Options(
            subscription, concurrency, worker, grace_seconds, renew_for_seconds
        )
        run_blocking(ThreadWorker(self._rest, options, handler, around).run())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _messages(listing: Listing) -> Iterator[dict[str, Any]]:
    while page := run_blocking(listing.next_page()):
        yield from page["value"]
