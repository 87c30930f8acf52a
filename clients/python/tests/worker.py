"""A worker for test_worker.py. Arguments: its form, and its concurrency. A job's data says what the handler does.

A handler that is *held* waits in its first attempt until the file `go` exists.
"""

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path

from oncewire_client import AsyncHub, Hub, Message

WORDS = [f"word{number} " for number in range(3000)]


def say(job, event):
    os.write(1, f"{job.data} {job.attempt}: {event}\n".encode())


def is_held(job):
    return job.attempt == 1 and not Path("go").exists()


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
            job.complete(Message("room.out", [job.key, job.group, job.message_id]))
        case "exit":
            sys.exit(3)
        case "hold" | "quit":
            hold()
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
                await job.complete(
                    Message("room.out", [job.key, job.group, job.message_id])
                )
            case "exit":
                sys.exit(3)
            case "hold":
                await hold()
            case "quit":
                with contextlib.suppress(asyncio.CancelledError):
                    await hold()
    except asyncio.CancelledError:
        say(job, "cancelled")
        raise
    say(job, "returned")


if __name__ == "__main__":
    form, concurrency = sys.argv[1], int(sys.argv[2])
    # A worker must outlast an outage whatever `retry_seconds` says.
    if form == "blocking":
        Hub("chat", retry_seconds=0).work("jobs", handle, concurrency=concurrency)
    else:
        asyncio.run(
            AsyncHub("chat", retry_seconds=0).work(
                "jobs", handle_async, concurrency=concurrency
            )
        )
