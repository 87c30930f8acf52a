"""A worker of a durable subscription, over HTTP, for `tests/sdk/js/test/fleet.test.js`.

Arguments: the subscription, and a directory that all workers share. Each run of a task gives another output. A task's
`fault` makes the worker fail at each attempt (`fail`), reject it (`reject`), or, the first time only, kill itself
after the work (`crash`) or stop renewing until it reads a line (`hang`). It prints one JSON object for each event.
"""

import json
import os
import signal
import sys
import uuid
from pathlib import Path

from hub import Hub, Stale

subscription, directory = sys.argv[1:]
hub = Hub("chat")


def say(event, output):
    os.write(1, json.dumps({"event": event, **output}).encode() + b"\n")


def is_first_run(task):
    try:
        Path(directory, str(task["number"])).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


while True:
    message = hub.pull(subscription)
    if message is None:
        continue
    task = message["data"]
    fault, output = task.get("fault"), {"number": task["number"], "run": uuid.uuid4().hex}
    try:
        if fault in ("fail", "reject"):
            hub.settle(message, "abandon" if fault == "fail" else "deadLetter")
            continue
        if fault and is_first_run(task):
            say(fault, output)
            if fault == "crash":
                os.kill(os.getpid(), signal.SIGKILL)
            sys.stdin.readline()
        hub.complete(message, [{"group": group, "data": output} for group in ("ended", "copies")])
        say("completed", output)
    except Stale:
        say("stale", output)
