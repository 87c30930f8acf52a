"""A worker for test_worker.py. Arguments: its form, and the options of `work` as JSON. A job's data says what the handler does.

A handler that is *held* waits in its first attempt until the file `go` exists.
"""

import asyncio
import contextlib
import json
import multiprocessing
import os
import signal
import sys
import time
from pathlib import Path

from oncewire_client import AsyncHub, Hub, Message

WORDS = [f"word{number} " for number in range(3000)]


def fields_of(job):
    return [job.key, job.group, job.message_id, job.position]


def say(job, event):
    os.write(1, f"{job.data} {job.attempt}: {event}\n".encode())


def is_held(job):
    return job.attempt == 1 and not Path("go").exists()


def sleep_in_child():
    Path("asleep").touch()
    time.sleep(3600)


def use_child_processes():
    """Both end their children with SIGTERM, and wait for them."""
    forking = multiprocessing.get_context("fork")
    with forking.Pool(1) as pool:
        pool.apply_async(sleep_in_child)
        while not Path("asleep").exists():
            time.sleep(0.02)
    for _ in range(10):
        child = forking.Process(target=time.sleep, args=[3600])
        child.start()
        child.terminate()
        child.join()


def fork_and_exit():
    """Returns the exit status of a child that unwinds the handler's stack."""
    child = os.fork()
    if child == 0:
        sys.exit(7)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def block(job):
    """Waits without a way to be cancelled."""
    while is_held(job):
        time.sleep(0.02)


def refused():
    raise ConnectionError("429")


def handle(job):
    def hold():
        while is_held(job) and not job.cancelled.is_set():
            time.sleep(0.02)

    def chunks():
        try:
            yield from WORDS[:1000]
            if job.data == "broken" and job.attempt == 1:
                raise ValueError("the model failed")
            while job.data == "answer" and is_held(job):
                time.sleep(0.02)
                yield None
            yield from WORDS[1000:]
        finally:
            say(job, "closed")

    def unless_busy():
        yield "half"
        job.release("429", delay_seconds=3600)

    say(job, "started")
    match job.data:
        case "answer" | "broken":
            say(
                job, f"stream returned {job.stream('answers', chunks(), stream_id='a')}"
            )
            # Stop has set `cancelled`, and the handler may still go on.
            while is_held(job):
                time.sleep(0.02)
            say(job, "returned")
            return
        case "fail":
            raise ValueError("é" * 1000)
        case "reject":
            job.dead_letter("never")
        case "later" if job.attempt == 1:
            job.abandon(delay_seconds=0)
        case "output":
            job.complete(Message("room.out", fields_of(job)))
        case "exit":
            sys.exit(3)
        case "hold" | "quit":
            hold()
        case "block":
            block(job)
        case "linger":
            hold()
            say(job, "cleans up")
            block(job)
        case "fork":
            use_child_processes()
        case "bare fork":
            say(job, f"child exited with {fork_and_exit()}")
        case "busy":
            job.release("429", delay_seconds=3600)
        case "busy answer":
            say(job, f"stream returned {job.stream('answers', unless_busy)}")
        case "busy at once":
            result = job.stream("answers", lambda: job.release(delay_seconds=3600))
            say(job, f"stream returned {result}")
        case "busy too late":
            try:
                job.stream("answers", refused)
            except ConnectionError:
                job.release()
        case "jitter":
            job.release(delay_seconds=3599.5)
    say(job, "cancelled" if job.cancelled.is_set() else "returned")


async def handle_async(job):
    async def hold():
        while is_held(job):
            await asyncio.sleep(0.02)

    async def chunks():
        try:
            for word in WORDS[:1000]:
                yield word
            if job.data == "broken" and job.attempt == 1:
                raise ValueError("the model failed")
            if job.data == "answer":
                await hold()
            for word in WORDS[1000:]:
                yield word
        finally:
            await asyncio.sleep(0.01)
            say(job, "closed")

    async def unless_busy():
        yield "half"
        await job.release("429", delay_seconds=3600)

    say(job, "started")
    try:
        match job.data:
            case "answer" | "broken":
                say(
                    job,
                    f"stream returned {await job.stream('answers', chunks(), stream_id='a')}",
                )
                await hold()
            case "fail":
                raise ValueError("é" * 1000)
            case "reject":
                await job.dead_letter("never")
            case "later" if job.attempt == 1:
                await job.abandon(delay_seconds=0)
            case "output":
                await job.complete(Message("room.out", fields_of(job)))
            case "exit":
                sys.exit(3)
            case "hold":
                await hold()
            case "quit":
                with contextlib.suppress(asyncio.CancelledError):
                    await hold()
            case "block":
                block(job)
            case "linger":
                with contextlib.suppress(asyncio.CancelledError):
                    await hold()
                say(job, "cleans up")
                await hold()
            case "fork":
                use_child_processes()
            case "bare fork":
                say(job, f"child exited with {fork_and_exit()}")
            case "busy":
                await job.release("429", delay_seconds=3600)
            case "busy answer":
                say(job, f"stream returned {await job.stream('answers', unless_busy)}")
            case "busy at once":
                result = await job.stream(
                    "answers", lambda: job.release(delay_seconds=3600)
                )
                say(job, f"stream returned {result}")
            case "busy too late":
                try:
                    await job.stream("answers", refused)
                except ConnectionError:
                    await job.release()
            case "jitter":
                await job.release(delay_seconds=3599.5)
    except asyncio.CancelledError:
        say(job, "cancelled")
        raise
    say(job, "returned")


def terminate(*_):
    """Tells the test when the signal has been handled."""
    signal.raise_signal(signal.SIGTERM)
    os.write(1, b"has had SIGTERM\n")


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, terminate)
    form, options = sys.argv[1], json.loads(sys.argv[2])
    # A worker must outlast an outage whatever `retry_seconds` says.
    if form == "blocking":
        Hub("chat", retry_seconds=0).work("jobs", handle, **options)
    else:
        asyncio.run(
            AsyncHub("chat", retry_seconds=0).work("jobs", handle_async, **options)
        )
