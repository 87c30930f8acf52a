"""A worker of a durable subscription, over HTTP, for `tests/clients/azure/js/test/fleet.test.js`.

Arguments: the subscription, and a directory that all workers share. Each run of a task gives another output. A task's
`fault` makes the worker fail at each attempt (`fail`), reject it (`reject`), or, the first time only, kill itself
after the work (`crash`) or stop renewing until it reads a line (`hang`). It prints one JSON object for each event.
"""

import asyncio
import json
import logging
import os
import signal
import sys
import uuid
from pathlib import Path

from oncewire_client import AsyncHub, LeaseLost, Message

subscription, directory = sys.argv[1:]


def say(event, output):
    os.write(1, json.dumps({"event": event, **output}).encode() + b"\n")


def is_first_run(task):
    try:
        Path(directory, str(task["number"])).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


async def handle(job):
    fault, output = (
        job.data.get("fault"),
        {"number": job.data["number"], "run": uuid.uuid4().hex},
    )
    try:
        if fault in ("fail", "reject"):
            await (job.abandon() if fault == "fail" else job.dead_letter())
            return
        if fault and is_first_run(job.data):
            say(fault, output)
            if fault == "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            # This blocks the event loop, and so the renewals.
            sys.stdin.readline()
        await job.complete(Message("ended", output), Message("copies", output))
        say("completed", output)
    except LeaseLost:
        say("stale", output)


# The test takes any line on standard error for a failure, and causes the warnings itself.
logging.basicConfig(level=logging.ERROR)
asyncio.run(AsyncHub("chat").work(subscription, handle))
