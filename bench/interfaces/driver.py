"""What ours.py and peers.py share. `Driver` in programs.py gives them their orders."""

import asyncio
import http.client
import json
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

Task = dict[str, Any]
# Runs this many operations, and returns how many have failed.
Round = Callable[[int], Awaitable[int]]
Operation = Callable[[Task], Awaitable[Round]]


def in_tasks(task: Task, call: Callable[[], Awaitable[object]]) -> Round:
    async def lane(calls: range) -> int:
        failures = 0
        for _ in calls:
            try:
                await call()
            except Exception:  # noqa: BLE001
                failures += 1
        return failures

    async def run(count: int) -> int:
        return sum(await asyncio.gather(*map(lane, lanes(task, count))))

    return run


def in_threads(task: Task, call: Callable[[], object]) -> Round:
    threads = ThreadPoolExecutor(task["atOnce"])

    def lane(calls: range) -> int:
        failures = 0
        for _ in calls:
            try:
                call()
            except Exception:  # noqa: BLE001
                failures += 1
        return failures

    async def run(count: int) -> int:
        return sum(threads.map(lane, lanes(task, count)))

    return run


def lanes(task: Task, count: int) -> list[range]:
    return [range(first, count, task["atOnce"]) for first in range(task["atOnce"])]


class Inbox:
    """Counts messages or jobs, from any thread. It compares only a round's last one,
    because that takes CPU time too."""

    def __init__(self, task: Task) -> None:
        self._expected = task["data"]
        self._last: object = None
        self._missing = 0
        self._changed = threading.Condition(threading.Lock())

    def add(self, data: object) -> None:
        with self._changed:
            self._last = data
            self._missing -= 1
            if self._missing == 0:
                self._changed.notify()

    async def run(self, count: int) -> int:
        await asyncio.to_thread(self._wait, count)
        if self._missing < 0 or self._last != self._expected:
            raise ValueError("a message has arrived twice, or with other data")
        return 0

    def _wait(self, count: int) -> None:
        with self._changed:
            self._missing += count
            self._changed.wait_for(lambda: self._missing <= 0)


def drive(operations: dict[str, Operation]) -> None:
    """Follows the runner's orders until it is killed."""

    def post(result: object) -> Any:
        address = urlsplit(sys.argv[1]).netloc
        with closing(http.client.HTTPConnection(address)) as connection:
            connection.request("POST", "/", json.dumps(result))
            return json.load(connection.getresponse())

    async def follow() -> None:
        failures = 0
        try:
            task = post({"failures": failures})
            run = await operations[task["operation"]](task)
            while True:
                count = await asyncio.to_thread(post, {"failures": failures})
                failures = await run(count)
        except Exception as error:  # noqa: BLE001
            traceback.print_exc()
            post({"error": repr(error)})

    asyncio.run(follow())
