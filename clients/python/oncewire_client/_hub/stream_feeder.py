"""Reads the application's iterator into a stream's buffer, and closes it."""

import asyncio
import concurrent.futures
import contextlib
import inspect
import logging
import time
from collections.abc import (
    AsyncIterable,
    AsyncIterator,
    Awaitable,
    Callable,
    Iterable,
    Mapping,
)
from typing import Any

from .._threads import in_thread, wait_in_loop
from .stream_buffer import Buffer

Chunks = Iterable[Any] | AsyncIterable[Any]
Source = Chunks | Callable[[], Chunks | Awaitable[Chunks]]

# How long a task whose stream has ended waits for a blocking iterator, which can't be
# interrupted.
THREAD_SECONDS_MAX = 1.0

log = logging.getLogger("oncewire_client")


def check_source(source: object) -> None:
    if not _is_function(source):
        _check_chunks(source)


def feed_in_this_thread(buffer: Buffer, source: Any) -> None:
    """Returns when the iterator has ended, or has yielded to a closed buffer."""
    if _is_function(source):
        buffer.room().result()
        if buffer.is_closed:
            return
        try:
            source = source()
            if not inspect.isawaitable(source):
                _check_chunks(source)
        except Exception as error:  # noqa: BLE001
            buffer.finish(error)
            return
    if not inspect.isawaitable(source) and not isinstance(source, AsyncIterable):
        _read_blocking(buffer, source)
        return

    async def feed_until_closed() -> None:
        async with feeding(buffer, source):
            await wait_in_loop(buffer.closed)

    # Only an `async` source gets an event loop, and the caller's thread may have one
    # already. The buffer passes on its errors.
    loop_thread = in_thread(lambda: asyncio.run(feed_until_closed()))
    concurrent.futures.wait([loop_thread])
    if buffer.is_reading:
        buffer.finish(loop_thread.exception() or asyncio.CancelledError())


@contextlib.asynccontextmanager
async def feeding(buffer: Buffer, source: Any) -> AsyncIterator[None]:
    """Feeds the buffer in a task, for as long as the block runs."""
    feeder = asyncio.create_task(_feed(buffer, source))
    try:
        # A task that is cancelled before its first step would not close the iterator.
        await asyncio.sleep(0)
        yield
    finally:
        buffer.close()
        if buffer.is_reading and not feeder.cancelling():
            feeder.cancel()
        await asyncio.wait([feeder])
        # The buffer has passed it on, so asyncio need not log it.
        if not feeder.cancelled():
            feeder.exception()


async def _feed(buffer: Buffer, source: Any) -> None:
    try:
        if _is_function(source):
            await wait_in_loop(buffer.room())
            if buffer.is_closed:
                return
            source = source()
        if inspect.isawaitable(source) and not isinstance(source, AsyncIterable):
            source = await source
        _check_chunks(source)
    except BaseException as error:
        buffer.finish(error)
        raise
    if isinstance(source, AsyncIterable):
        await _read_async(buffer, source)
        return

    def read() -> None:
        try:
            _read_blocking(buffer, source)
        except BaseException as error:  # noqa: BLE001
            buffer.finish(error)

    reading = in_thread(read)
    try:
        await wait_in_loop(buffer.closed)
    finally:
        await wait_in_loop(reading, THREAD_SECONDS_MAX)


async def _read_async(buffer: Buffer, chunks: AsyncIterable[Any]) -> None:
    iterator = None
    try:
        await wait_in_loop(buffer.room())
        if not buffer.is_closed:
            iterator = aiter(chunks)
            async for chunk in iterator:
                buffer.put(chunk)
                # Let the writer run, even if the iterator never waits.
                await asyncio.sleep(0)
                await wait_in_loop(buffer.room())
                if buffer.is_closed:
                    break
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
        buffer.finish(error)
    except BaseException as error:
        buffer.finish(error)
        raise
    else:
        buffer.finish()
    for source in _to_close(iterator, chunks):
        try:
            close = getattr(source, "aclose", None) or getattr(source, "close", None)
            if close and inspect.isawaitable(closing := close()):
                await closing
        except Exception:
            log.exception("A stream's iterator could not be closed")


def _read_blocking(buffer: Buffer, chunks: Iterable[Any]) -> None:
    iterator = None
    try:
        buffer.room().result()
        if not buffer.is_closed:
            iterator = iter(chunks)
            for chunk in iterator:
                buffer.put(chunk)
                # Under gevent, let the writer run, even if the iterator never waits.
                time.sleep(0)
                buffer.room().result()
                if buffer.is_closed:
                    break
    except Exception as error:  # noqa: BLE001
        buffer.finish(error)
    else:
        buffer.finish()
    finally:
        for source in _to_close(iterator, chunks):
            try:
                if close := getattr(source, "close", None):
                    close()
            except Exception:
                log.exception("A stream's iterator could not be closed")


def _is_function(source: object) -> bool:
    return callable(source) and not isinstance(source, Iterable | AsyncIterable)


def _check_chunks(chunks: object) -> None:
    is_one_part = isinstance(chunks, str | bytes | Mapping)
    if is_one_part or not isinstance(chunks, Iterable | AsyncIterable):
        raise TypeError(
            f"chunks must be an iterator or a list of parts, not {type(chunks).__name__}"
        )


def _to_close(iterator: object, chunks: object) -> list[object]:
    """Returns what must be closed. The response object of an SDK is not its own
    iterator, but holds the connection.
    """
    return [chunks] if iterator is chunks else [iterator, chunks]
