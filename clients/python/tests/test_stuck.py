"""Handlers that ignore their cancellation."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from oncewire_client import Hub
from support import PATIENCE_SECONDS, until

PROGRAM = """
import asyncio, sys, threading
from concurrent.futures import ThreadPoolExecutor
from oncewire_client import AsyncHub, Hub

def in_thread(job):
    threading.Event().wait()

def in_executor(job):
    ThreadPoolExecutor().submit(in_thread, job).result()

async def in_task(job):
    while True:
        try:
            await asyncio.sleep(3600)
        except BaseException:
            pass

async def in_child_task(job):
    await asyncio.create_task(in_task(job))

async def main():
    async with AsyncHub("chat") as hub:
        await hub.work(name, handler, **options)

name = sys.argv[1]
handler = globals()[name]
options = dict(concurrency=2, renew_for_seconds=0, grace_seconds=0)
if "task" in name:
    asyncio.run(main())
else:
    with Hub("chat") as hub:
        hub.work(name, handler, **options)
"""


def queue_job(admin, name):
    """Creates a subscription with one job, and returns that job's key."""
    admin.put_subscription(
        name, [name], ack_wait_seconds=2, backoff_seconds=[0], deliveries_max=100
    )
    admin.publish(name, "hang")
    [message] = admin.subscription_messages(name, "waiting")
    return message["key"]


def test_the_process_exits_once_a_jobs_retries_hang_all_lanes(admin, gateway, run):
    environment = {"ONCEWIRE_CONNECT": gateway.connection_string}
    # The programs mostly wait, so they run at the same time.
    cases = []
    for name in ["in_thread", "in_executor", "in_task", "in_child_task"]:
        key = queue_job(admin, name)
        program = run(sys.executable, "-c", PROGRAM, name, **environment)
        cases.append((name, key, program))

    for name, key, program in cases:
        assert program.wait() == 1, name
        output = "\n".join(program.lines)
        assert output.count(f"job {key} in {name} still runs") == 2
        assert f"WorkerStuck: All handlers of {name}" in output
        assert f"{key}, {key}" in output
        # The exit must not hide why the job has failed.
        for message in admin.subscription_messages(name, "delayed"):
            assert message.get("reason") != "The worker has stopped."
        if name != "in_child_task":
            # The error has reached the program's top level.
            assert ", in <module>" in output


def test_without_a_time_limit_a_handler_that_outlives_its_lease_is_only_reported(
    admin, gateway, caplog
):
    started = threading.Event()
    may_return = threading.Event()

    def handle(job):
        started.set()
        may_return.wait(PATIENCE_SECONDS)

    key = queue_job(admin, "jobs")
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        working = threads.submit(hub.work, "jobs", handle, grace_seconds=0)
        assert started.wait(PATIENCE_SECONDS)
        admin.purge("jobs", "leased")
        admin.publish("jobs", "next")
        until(lambda: f"job {key} in jobs still runs" in caplog.text)
        assert admin.get_subscription("jobs")["waiting"] == 1
        may_return.set()
        until(lambda: admin.get_subscription("jobs")["completed"] >= 1)
    assert working.result() is None


def test_the_time_limit_waits_for_no_renewal(admin, gateway):
    def handle(job):
        job.cancelled.wait()

    admin.put_subscription("jobs", ["jobs"], ack_wait_seconds=3600, deliveries_max=1)
    admin.publish("jobs", "slow")
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        threads.submit(hub.work, "jobs", handle, renew_for_seconds=0.1)
        until(lambda: admin.get_subscription("jobs")["dead"] == 1)
    [message] = admin.subscription_messages("jobs", "dead")
    assert "renew_for_seconds" in message["reason"]
