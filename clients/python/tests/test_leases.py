"""No handler begins under a lease that may have run out."""

import asyncio
import contextlib
import threading
import time

import pytest
from oncewire_client import AsyncHub, Hub, Message
from support import PATIENCE_SECONDS, until

# Only a clock that a test advances uses up this lease.
LONG_LEASE_SECONDS = 3600


@pytest.fixture(autouse=True)
def subscription(admin):
    admin.put_subscription(
        "jobs", ["jobs"], ack_wait_seconds=LONG_LEASE_SECONDS, deliveries_max=1
    )


@pytest.fixture
def advance(monkeypatch):
    """Advances the wall clock alone, as a machine's sleep does. Tokens don't use it."""
    real_time = time.time
    steps = []
    monkeypatch.setattr(time, "time", lambda: real_time() + sum(steps))
    return steps.append


class Worker:
    """Runs `work` in a thread. A handler calls `on_begin`, and lasts while `is_held`."""

    def __init__(self, form, via, on_begin=lambda job: None, **options):
        self.begun = []
        self.cancelled = []
        self.is_held = False
        self._on_begin = on_begin
        self._options = options
        self._is_over = threading.Event()
        run = self._run if form == "blocking" else self._run_async
        self._thread = threading.Thread(
            target=run, args=[via.connection_string], daemon=True
        )

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self.is_held = False
        self._is_over.set()
        self._thread.join(PATIENCE_SECONDS)

    def _begin(self, job):
        self.begun.append(job.data)
        self._on_begin(job)

    def _run(self, connection_string):
        def handle(job):
            self._begin(job)
            while self.is_held:
                if job.cancelled.wait(0.02):
                    self.cancelled.append(job.data)
                    return

        def stop():
            self._is_over.wait()
            hub.close()

        hub = Hub("chat", connection_string)
        threading.Thread(target=stop, daemon=True).start()
        hub.work("jobs", handle, **self._options)

    def _run_async(self, connection_string):
        async def handle(job):
            self._begin(job)
            with contextlib.suppress(asyncio.CancelledError):
                while self.is_held:
                    await asyncio.sleep(0.02)
                return
            self.cancelled.append(job.data)

        async def main():
            async with AsyncHub("chat", connection_string) as hub:
                working = asyncio.create_task(hub.work("jobs", handle, **self._options))
                await asyncio.to_thread(self._is_over.wait)
            await working

        asyncio.run(main())


def count_reaches(admin, name, count):
    until(lambda: admin.get_subscription("jobs")[name] == count)


def renewals_through(proxy):
    return sum(":settle" in request for request in proxy.requests)


def on_first_pull(proxy, action):
    """Calls `action` while the first response is on its way."""

    def delay(_):
        proxy.loses = lambda request_line: False
        action()

    proxy.loses = delay


def test_a_job_whose_lease_ran_out_on_the_way_does_not_begin(admin, form, proxy):
    def stall():
        count_reaches(admin, "dead", 1)
        admin.update_subscription("jobs", ack_wait_seconds=LONG_LEASE_SECONDS)
        admin.publish("jobs", "next")

    admin.update_subscription("jobs", ack_wait_seconds=1)
    admin.publish("jobs", "stale")
    on_first_pull(proxy, stall)
    with Worker(form, proxy) as worker:
        count_reaches(admin, "completed", 1)
    assert worker.begun == ["next"]


@pytest.mark.parametrize("form", ["async"])
def test_a_job_does_not_begin_after_the_handler_before_it_has_slept(
    admin, advance, form, gateway
):
    def sleep(job):
        if job.data == "first":
            admin.purge("jobs", "leased")
            advance(LONG_LEASE_SECONDS)
            admin.publish("jobs", "next")

    admin.transaction([Message("jobs", "first"), Message("jobs", "stale")])
    with Worker(form, gateway, sleep, concurrency=2) as worker:
        count_reaches(admin, "completed", 1)
    assert worker.begun == ["first", "next"]


@pytest.mark.parametrize(
    ("shares", "renewals"), [([0], 1), ([0.6, 0.6, 0.6], 2), ([1, 1, 1, 0], 4)]
)
def test_a_late_job_begins_after_renewals_that_take_these_shares_of_the_lease(
    admin, advance, form, proxy, shares, renewals
):
    # The first response is that of the pull.
    delays = [0.5, *shares]
    answered = []
    has_begun = threading.Event()

    def delay(request_line):
        # A further renewal must not overtake the handler.
        if len(answered) > renewals:
            has_begun.wait(PATIENCE_SECONDS)
        elif not has_begun.is_set():
            advance(delays[len(answered)] * LONG_LEASE_SECONDS)
            answered.append(request_line)

    admin.publish("jobs", 1)
    proxy.loses = delay
    with Worker(form, proxy, lambda job: has_begun.set()):
        count_reaches(admin, "completed", 1)
    assert sum(":settle" in request for request in answered) == renewals


def test_a_busy_worker_renews_nothing(admin, advance, form, proxy):
    admin.transaction([Message("jobs", 1)] * 10)
    with Worker(form, proxy, lambda job: advance(LONG_LEASE_SECONDS / 10)):
        count_reaches(admin, "completed", 10)
    assert renewals_through(proxy) == 0


def test_a_running_job_is_cancelled_while_the_gateway_is_silent(
    admin, advance, form, proxy
):
    is_mended = threading.Event()
    admin.publish("jobs", 1)
    worker = Worker(form, proxy)
    worker.is_held = True
    with worker:
        until(lambda: worker.begun)
        proxy.blocks = lambda request_line: not is_mended.wait(PATIENCE_SECONDS)
        advance(LONG_LEASE_SECONDS)
        until(lambda: worker.cancelled)
        is_mended.set()
        count_reaches(admin, "dead", 1)
    [message] = admin.subscription_messages("jobs", "dead")
    assert "may have run out" in message["reason"]


@pytest.mark.parametrize("form", ["blocking"])
def test_a_renewal_is_awaited_although_the_next_one_is_due(admin, form, proxy):
    """Each response takes more than a third of the lease, as on a congested link."""
    admin.update_subscription("jobs", ack_wait_seconds=9)
    admin.publish("jobs", 1)
    worker = Worker(form, proxy)
    worker.is_held = True
    with worker:
        until(lambda: worker.begun)
        proxy.loses = lambda request_line: time.sleep(3.2)
        until(lambda: worker.cancelled or renewals_through(proxy) >= 4)
        proxy.loses = lambda request_line: False
        assert worker.cancelled == []


def test_a_running_job_outlasts_an_outage_that_is_longer_than_its_lease(
    admin, advance, form, proxy
):
    refused = []

    def refuse(request_line):
        refused.append(request_line)
        return True

    admin.publish("jobs", 1)
    worker = Worker(form, proxy)
    worker.is_held = True
    with worker:
        until(lambda: worker.begun)
        proxy.blocks = refuse
        advance(LONG_LEASE_SECONDS / 2)
        until(lambda: len(refused) >= 2)
        advance(LONG_LEASE_SECONDS)
        proxy.blocks = lambda request_line: False
        until(lambda: renewals_through(proxy) >= 2)
        worker.is_held = False
        count_reaches(admin, "completed", 1)
    assert worker.cancelled == []
