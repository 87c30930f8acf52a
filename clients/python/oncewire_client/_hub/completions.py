"""Completes the jobs of a worker in batches, which saves requests and the gateway's syncs.

A completion is sent at once, unless a request is under way. It then joins the next one.
"""

import contextlib
import functools
import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from .._errors import OncewireError
from .._threads import Pool, run_blocking
from .lease import Lease
from .rest import Rest

# The gateway's limit for one transaction.
BATCH_SETTLEMENTS_MAX = 100


class Completion(NamedTuple):
    lease: Lease
    conclude: Callable[[], None]
    """Ends the attempt. If the job is still held, it first completes the job alone."""


class Completions:
    def __init__(self, rest: Rest, threads: Pool) -> None:
        self._rest = rest
        self._threads = threads
        self._lock = threading.Lock()
        self._waiting: list[Completion] = []
        self._is_draining = False

    def add(self, completion: Completion) -> None:
        with self._lock:
            self._waiting.append(completion)
            if self._is_draining:
                return
            self._is_draining = True
        self._threads.submit(self._drain)

    def flush(self) -> None:
        """Sends what is waiting, because the request ahead may be slow or lost."""
        with self._lock:
            batch = self._take()
        if batch:
            self._threads.submit(functools.partial(self._send, batch))

    def _drain(self) -> None:
        while True:
            with self._lock:
                batch = self._take()
                if not batch:
                    self._is_draining = False
                    return
            self._send(batch)

    def _take(self) -> list[Completion]:
        batch = self._waiting[:BATCH_SETTLEMENTS_MAX]
        del self._waiting[:BATCH_SETTLEMENTS_MAX]
        return batch

    def _send(self, batch: list[Completion]) -> None:
        try:
            if len(batch) > 1:
                self._complete_together([completion.lease for completion in batch])
        finally:
            for completion in batch:
                # One ended lease makes the gateway refuse the batch, without saying
                # which. So the jobs that are left go alone, and side by side.
                if completion.lease.has_ended or len(batch) == 1:
                    completion.conclude()
                else:
                    self._threads.submit(completion.conclude)

    def _complete_together(self, leases: list[Lease]) -> None:
        leases = [lease for lease in leases if lease.join_batch()]
        if not leases:
            return
        body = {"settle": [lease.settlement("complete") for lease in leases]}
        sending = self._rest.send("POST", ":transaction", body, retry_seconds=math.inf)
        is_settled = False
        try:
            with contextlib.suppress(OncewireError):
                run_blocking(sending)
                is_settled = True
        finally:
            for lease in leases:
                lease.leave_batch(is_settled)
