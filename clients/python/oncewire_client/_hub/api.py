"""The blocking form of a hub."""

import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from .._threads import blocking, run_blocking
from .handlers import Handler, Hook, ThreadWorker
from .operations import MessageState, Operations
from .rest import Listing, Rest
from .transport import BlockingTransport
from .worker import GRACE_SECONDS, Options

P = ParamSpec("P")
T = TypeVar("T")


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
        retry_seconds: float = 60,
    ) -> None:
        self._rest = Rest(name, connection_string, retry_seconds, BlockingTransport())
        self._async = Operations(self._rest)

    client_url = _direct(Operations.client_url)
    revoke_tokens = blocking(Operations.revoke_tokens)
    publish = blocking(Operations.publish)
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
