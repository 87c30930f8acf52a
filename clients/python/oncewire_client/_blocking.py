"""The blocking forms. Their methods take their signatures and their documentation from
the `async` ones.
"""

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from ._hub import AsyncHub
from ._job import AsyncJob, JobFields
from ._threads import block_on, in_new_thread
from ._worker import Fatal, Worker, exit_on_sigterm

P = ParamSpec("P")
T = TypeVar("T")

WRONG_HANDLER = "Hub.work needs a plain `def` handler without `yield`. For an `async def`, use AsyncHub.work"


def _direct(
    method: Callable[Concatenate[Any, P], T],
) -> Callable[Concatenate[Any, P], T]:
    """Forwards a method that does no I/O."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._async, *args, **kwargs)

    return call


def _blocking(
    method: Callable[Concatenate[Any, P], Awaitable[T]],
) -> Callable[Concatenate[Any, P], T]:
    """Turns an `async` method into one that waits for the result."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return block_on(lambda: method(self._async, *args, **kwargs))

    return call


def _iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """Turns an `async` generator method into a plain one."""

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        items = method(self._async, *args, **kwargs)
        while True:
            try:
                yield block_on(items.__anext__)
            except StopAsyncIteration:
                return

    return call


class Job(JobFields):
    """The blocking form of `AsyncJob`."""

    def __init__(self, job: AsyncJob) -> None:
        super().__init__(job._message)
        self._async = job
        self.cancelled = job._lease.cancelled
        """A `threading.Event`. It is set when the lease is lost, the worker stops or the job's stream is cancelled."""

    complete = _blocking(AsyncJob.complete)
    abandon = _blocking(AsyncJob.abandon)
    dead_letter = _blocking(AsyncJob.dead_letter)
    stream = _blocking(AsyncJob.stream)


class Hub:
    """The blocking form of `AsyncHub`. Threads can share it, and it works after a fork."""

    def __init__(
        self,
        name: str,
        connection_string: str | None = None,
        *,
        retry_seconds: float = 60,
    ) -> None:
        self._async = AsyncHub(name, connection_string, retry_seconds=retry_seconds)

    client_url = _direct(AsyncHub.client_url)
    publish = _blocking(AsyncHub.publish)
    transaction = _blocking(AsyncHub.transaction)
    history = _blocking(AsyncHub.history)
    history_after = _iterating(AsyncHub.history_after)
    stream = _blocking(AsyncHub.stream)
    cancel_stream = _blocking(AsyncHub.cancel_stream)
    put_subscription = _blocking(AsyncHub.put_subscription)
    update_subscription = _blocking(AsyncHub.update_subscription)
    get_subscription = _blocking(AsyncHub.get_subscription)
    list_subscriptions = _blocking(AsyncHub.list_subscriptions)
    delete_subscription = _blocking(AsyncHub.delete_subscription)
    subscription_messages = _iterating(AsyncHub.subscription_messages)
    replay = _blocking(AsyncHub.replay)
    purge = _blocking(AsyncHub.purge)
    request = _blocking(AsyncHub.request)
    close = _blocking(AsyncHub.close)

    def work(
        self,
        subscription: str,
        handler: Callable[[Job], object],
        *,
        concurrency: int = 1,
        name: str | None = None,
    ) -> None:
        """Works as `AsyncHub.work` does, with a new thread for each job. Ctrl-C,
        SIGTERM or `close` stops it.

        A thread can't be cancelled. Instead, `job.cancelled` is set, and the job's
        methods raise LeaseLost. The handler counts towards `concurrency` until it
        returns. A worker that stops waits up to 5 seconds for it.
        """
        if not callable(handler) or inspect.iscoroutinefunction(handler):
            raise TypeError(WRONG_HANDLER)
        worker = Worker(
            self._async._rest,
            subscription,
            functools.partial(_handle_in_thread, handler),
            concurrency,
            name,
        )
        with exit_on_sigterm():
            failure = block_on(lambda: self._async._run(worker))
        if failure is not None:
            raise failure

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


async def _handle_in_thread(handler: Callable[[Job], object], job: AsyncJob) -> None:
    def handle() -> None:
        try:
            result = handler(Job(job))
        except Exception:
            raise
        except BaseException as error:  # noqa: BLE001
            raise Fatal(error) from None
        # The body of such a handler has not run, so its job must not be completed.
        if (
            inspect.isawaitable(result)
            or inspect.isgenerator(result)
            or inspect.isasyncgen(result)
        ):
            raise Fatal(TypeError(WRONG_HANDLER))

    thread = in_new_thread(handle)
    try:
        await asyncio.wait([thread])
    finally:
        # The thread outlives a cancellation, and keeps its place among the worker's
        # jobs.
        await thread
