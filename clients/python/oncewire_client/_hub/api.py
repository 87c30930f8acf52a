"""`Hub` and `AsyncHub`."""

import functools
import math
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from .._threads import blocking, run_blocking
from .handlers import AsyncHandler, AsyncHook, Handler, Hook, TaskWorker, ThreadWorker
from .operations import MessageState, Operations
from .rest import RETRY_SECONDS, Listing, Rest
from .transport import AsyncTransport, BlockingTransport
from .worker import GRACE_SECONDS, Options

P = ParamSpec("P")
T = TypeVar("T")


class AsyncHub(Operations):
    """A client for one hub's REST API, for asyncio. It connects at its first request,
    so it can be a global.

    The connection string, `Endpoint=…;AccessKey=…;`, is read from ONCEWIRE_CONNECT
    unless it is given. A call is retried for `retry_seconds`, which is 10 by default
    and may be `math.inf`. A call takes effect at most once. If it fails, it raises
    Refused, Unavailable or OutcomeUnknown. An open stream retries for at least 60
    seconds, and a worker retries for ever.
    """

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = RETRY_SECONDS,
    ) -> None:
        super().__init__(Rest(name, connection_string, retry_seconds, AsyncTransport()))

    async def history_after(
        self, group: str, position: str | None = None
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields a group's messages after a position, such as the `end` of `history`
        or a job's `position`, or else all that are kept.

        They are the gateway's JSON, oldest first. Raises Compacted if some may be gone.
        """
        listing = self._history_listing(group, position)
        while page := await listing.next_page():
            for message in page["value"]:
                yield message

    async def subscription_messages(
        self, name: str, state: MessageState
    ) -> AsyncIterator[dict[str, Any]]:
        """Yields the messages in one state as the gateway's JSON, with `key`,
        `attempts` and `reason`. It leases nothing.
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
        """Calls `handler` for each job of a subscription, up to `concurrency` at a
        time, inside the context manager `around(job)`. Operators see the name `worker`
        with its leases, by default the host and the process id.

        A job is completed when the handler returns, and abandoned when it raises. Its
        lease is renewed meanwhile, unless the event loop is blocked. The handler is
        cancelled if the lease is lost, or once it has run for `renew_for_seconds`. The
        worker outlasts outages, but raises a refusal, such as NotFound.

        A handler counts towards `concurrency` until it returns. If all of them still
        run `grace_seconds` after that time limit, this raises WorkerStuck. If they then
        keep the main thread from exiting, the process is ended with the status 1.

        Cancelling this call or closing the hub stops the worker. So does SIGTERM, which
        then raises SystemExit, unless the program has its own handler. The worker
        releases the jobs that it has not begun, and gives the others `grace_seconds`. A
        second signal or cancellation ends that time, unless it comes within a second of
        the first. A handler that still runs is then cancelled, and its job is abandoned
        once it has stopped or the process exits.
        """
        options = Options(
            subscription, concurrency, worker, grace_seconds, renew_for_seconds
        )
        await TaskWorker(self._rest, options, handler, around).run()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _direct(
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], T]:
    """Forwards a method that does no I/O."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._async, *args, **kwargs)

    return call


class Hub:
    """The blocking form of `AsyncHub`. A call is plain HTTP in the caller's thread,
    without an event loop. Threads and greenlets can share it, and it works after a fork.
    """

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = RETRY_SECONDS,
    ) -> None:
        self._rest = Rest(name, connection_string, retry_seconds, BlockingTransport())
        self._async = Operations(self._rest)

    client_url = _direct(Operations.client_url)
    revoke_tokens = blocking(Operations.revoke_tokens)
    empty = blocking(Operations.empty)
    publish = blocking(Operations.publish)
    send_to_user = blocking(Operations.send_to_user)
    send_to_connection = blocking(Operations.send_to_connection)
    send_to_all = blocking(Operations.send_to_all)
    add_user_to_group = blocking(Operations.add_user_to_group)
    remove_user_from_group = blocking(Operations.remove_user_from_group)
    close_user_connections = blocking(Operations.close_user_connections)
    close_connection = blocking(Operations.close_connection)
    transaction = blocking(Operations.transaction)
    history = blocking(Operations.history)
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
        """Yields a group's messages after a position, as `AsyncHub.history_after` does."""
        return _messages(self._async._history_listing(group, position))

    def subscription_messages(
        self, name: str, state: MessageState
    ) -> Iterator[dict[str, Any]]:
        """Yields the messages in one state, as `AsyncHub.subscription_messages` does."""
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
        """Works as `AsyncHub.work` does, in up to `concurrency` reused threads. Ctrl-C,
        SIGTERM or `close` stops it.

        A thread can't be cancelled. Instead, `job.cancelled` is set, and the job's
        methods raise LeaseLost. The handler counts towards `concurrency` until it
        returns. After the grace time, this call waits up to 3 seconds for it.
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
