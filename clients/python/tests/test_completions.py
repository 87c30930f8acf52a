"""A worker completes its jobs in batches."""

import contextlib
import threading

import pytest
from oncewire_client import Hub, Message
from oncewire_client._hub.completions import Completions
from oncewire_client._hub.worker import Worker
from support import PATIENCE_SECONDS, until


@pytest.fixture(autouse=True)
def subscription(admin):
    admin.put_subscription("jobs", ["jobs"], ack_wait_seconds=3600, outstanding_max=200)


def completed(admin):
    return admin.get_subscription("jobs")["completed"]


def transactions(proxy):
    return sum(":transaction" in line for line in proxy.requests)


@contextlib.contextmanager
def working(proxy, handler):
    with Hub("chat", proxy.connection_string) as hub:
        arguments = {"target": hub.work, "args": ["jobs", handler]}
        threading.Thread(**arguments, kwargs={"concurrency": 200}).start()
        yield


@pytest.fixture
def finish_together(admin, proxy, monkeypatch):
    """Runs jobs, of which all but the first end while the first one is being completed."""
    finished = []
    finish = Worker._finish

    def count(*arguments):
        finish(*arguments)
        finished.append(True)

    monkeypatch.setattr(Worker, "_finish", count)
    monkeypatch.setattr(Completions, "flush", lambda self: None)

    def finish_together(jobs, completions, on_job=lambda job: None):
        is_sending = threading.Event()

        def hold(line):
            if ":transaction" in line:
                is_sending.set()
                until(lambda: len(finished) == jobs)

        def handle(job):
            if job.data > 0:
                is_sending.wait(PATIENCE_SECONDS)
            on_job(job)

        proxy.blocks = hold
        for number in range(jobs):
            admin.publish("jobs", number)
        with working(proxy, handle):
            until(lambda: completed(admin) == completions)

    return finish_together


def test_up_to_100_completions_share_a_request(finish_together, proxy, caplog):
    finish_together(jobs=103, completions=103)
    assert transactions(proxy) == 3
    assert caplog.messages == []


def test_a_batch_whose_response_is_lost_loses_no_lease(finish_together, proxy, caplog):
    proxy.lose_every_other_response(":transaction")
    finish_together(jobs=10, completions=10)
    assert transactions(proxy) == 4
    assert caplog.messages == []


def test_an_ended_lease_does_not_fail_its_batch(finish_together, admin, caplog):
    ended = []

    def end_one_lease(job):
        if job.data == 5:
            ended.append(job.key)
            lease = job._async._lease
            admin.request("POST", lease.path, lease.settlement("deadLetter"))

    finish_together(jobs=10, completions=9, on_job=end_one_lease)
    [warning] = caplog.messages
    assert f"{ended[0]} in jobs has lost its lease" in warning
    assert admin.get_subscription("jobs")["redelivered"] == 0


def test_a_completion_does_not_wait_for_a_request_that_hangs(admin, proxy):
    is_held, is_released = threading.Event(), threading.Event()

    def hold_the_first(line):
        if ":transaction" in line and not is_held.is_set():
            is_held.set()
            is_released.wait(PATIENCE_SECONDS)

    def handle(job):
        if job.data == "second":
            is_held.wait(PATIENCE_SECONDS)

    proxy.blocks = hold_the_first
    admin.transaction([Message("jobs", "first"), Message("jobs", "second")])
    with working(proxy, handle):
        until(lambda: completed(admin) > 0)
        [held] = admin.subscription_messages("jobs", "leased")
        assert held["data"] == "first"
        is_released.set()
