"""Replaces four workers, two of each form, one after another while they have jobs.

No job may start twice, and no attempt may be used up. test_worker.py runs a small size.
"""

import argparse
import asyncio
import collections
import os
import random
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

from oncewire_client import AsyncHub, Hub
from support import Program, checked_gateway, until

FORMS = ["blocking", "async", "blocking", "async"]
CONCURRENCY = 20


def record(event, job):
    with open("events", "a") as events:
        events.write(f"{event} {job.data['number']} {os.getpid()} {time.time()}\n")


def handle(job):
    record("start", job)
    time.sleep(job.data["seconds"])
    record("end", job)


async def handle_async(job):
    record("start", job)
    await asyncio.sleep(job.data["seconds"])
    record("end", job)


def work(form):
    if form == "blocking":
        Hub("chat").work("deploys", handle, concurrency=CONCURRENCY)
    else:
        hub = AsyncHub("chat")
        asyncio.run(hub.work("deploys", handle_async, concurrency=CONCURRENCY))


class Fleet:
    """Starts and stops the workers, and reads what they have recorded."""

    def __init__(self, gateway, folder):
        self._folder = folder
        self._environment = os.environ | {"ONCEWIRE_CONNECT": gateway.connection_string}
        self.programs = []
        self.stopped_at = {}
        (folder / "events").touch()

    def start(self, form):
        command = [sys.executable, __file__, "--worker", form]
        self.programs.append(Program(command, self._folder, self._environment))
        return self.programs[-1]

    def wait_for(self, program):
        until((self._folder / f"{program.process.pid}.ready").exists)

    def stop(self, program):
        self.stopped_at[program.process.pid] = time.time()
        program.signal(signal.SIGTERM)

    def events(self, kind):
        """Returns the job, the process and the time of each event."""
        lines = (self._folder / "events").read_text().splitlines()
        rows = [line.split()[1:] for line in lines if line.startswith(kind)]
        return [(int(job), int(pid), float(at)) for job, pid, at in rows]


def run(gateway, folder, *, jobs, deploys, job_seconds_max, lease_seconds):
    fleet = Fleet(gateway, folder)
    hub = Hub("chat", gateway.connection_string)
    # With one delivery, an attempt that is used up makes a dead letter.
    hub.put_subscription(
        "deploys", ["deploys"], ack_wait_seconds=lease_seconds, deliveries_max=1
    )
    numbers = collections.deque(range(jobs))

    def publish(count):
        for _ in range(min(count, len(numbers))):
            seconds = random.uniform(0, job_seconds_max)
            hub.publish("deploys", {"number": numbers.popleft(), "seconds": seconds})

    def has_ended():
        status = hub.get_subscription("deploys")
        return status["completed"] + status["dead"] == jobs

    share = jobs // (deploys * len(FORMS))
    try:
        workers = [fleet.start(form) for form in FORMS]
        for _ in range(deploys):
            old_workers = list(workers)
            for place, form in enumerate(FORMS):
                workers[place] = fleet.start(form)
                fleet.wait_for(old_workers[place])
                fleet.wait_for(workers[place])
                # The signal comes while jobs are on their way to the worker.
                publish(share // 2)
                fleet.stop(old_workers[place])
                publish(share - share // 2)
            assert [worker.wait() for worker in old_workers] == [0] * len(FORMS)
        publish(jobs)
        until(has_ended)
    finally:
        for program in fleet.programs:
            program.kill()
    check(fleet, hub.get_subscription("deploys"), jobs)
    hub.close()


def check(fleet, status, jobs):
    starts = [job for job, _, _ in fleet.events("start")]
    in_grace = [
        job
        for job, pid, at in fleet.events("end")
        if at > fleet.stopped_at.get(pid, at)
    ]
    print(
        f"{len(fleet.stopped_at)} workers replaced, {jobs} jobs, {len(starts)} starts, "
        f"{status['completed']} completed, {status['dead']} dead, "
        f"{len(in_grace)} ended in a grace time, {status.get('released')} released"
    )
    assert sorted(starts) == list(range(jobs))
    assert (status["completed"], status["dead"]) == (jobs, 0)


def announce_when_listening():
    """SIGTERM would kill a process whose worker has not started yet."""
    until(lambda: signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
    Path(f"{os.getpid()}.ready").touch()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=2000)
    parser.add_argument("--deploys", type=int, default=20)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker:
        threading.Thread(target=announce_when_listening, daemon=True).start()
        work(arguments.worker)
        return
    with (
        checked_gateway() as gateway,
        tempfile.TemporaryDirectory() as folder,
    ):
        run(
            gateway,
            Path(folder),
            jobs=arguments.jobs,
            deploys=arguments.deploys,
            job_seconds_max=3,
            lease_seconds=5,
        )


if __name__ == "__main__":
    main()
