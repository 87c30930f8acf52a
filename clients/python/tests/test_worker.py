"""Workers in processes of their own, which are killed, frozen and stopped."""

import asyncio
import math
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import worker as script
from oncewire_client import AsyncHub, Hub, Message, stream_texts
from support import PATIENCE_SECONDS, attempts_in, data_in, until

HALF = "".join(script.WORDS[:1000])
WHOLE = "".join(script.WORDS)
# The lease of tests that wait for one to run out or to be renewed. The others have one that never runs out.
SHORT_LEASE_SECONDS = 3


@pytest.fixture(autouse=True)
def subscription(admin):
    admin.put_subscription(
        "jobs", ["jobs"], ack_wait_seconds=3600, backoff_seconds=[0], deliveries_max=3
    )


@pytest.fixture
def start(form, gateway, run):
    def start(via=gateway, concurrency=1):
        return run(
            sys.executable,
            script.__file__,
            form,
            str(concurrency),
            ONCEWIRE_CONNECT=via.connection_string,
        )

    return start


def count_reaches(admin, name, count):
    until(lambda: admin.get_subscription("jobs")[name] == count)
    return admin.get_subscription("jobs")


def wait_for_half(admin):
    until(lambda: attempts_in(admin, "answers") == [(HALF, None)])


def test_each_outcome_is_settled_once_although_responses_are_lost(admin, proxy, start):
    proxy.lose_every_other_response(":settle", ":transaction")
    admin.transaction(
        Message("jobs", name, message_id=name)
        for name in ["return", "fail", "reject", "later", "output"]
    )
    keys = {
        message["data"]: message["key"]
        for message in admin.subscription_messages("jobs", "waiting")
    }
    worker = start(proxy)
    count_reaches(admin, "dead", 2)
    count_reaches(admin, "completed", 3)
    dead = {
        message["data"]: (message["attempts"], message["reason"])
        for message in admin.subscription_messages("jobs", "dead")
    }
    assert dead == {"fail": (3, "é" * 512), "reject": (1, "never")}
    assert data_in(admin, "room.out") == [[keys["output"], "jobs", "output"]]
    assert admin.replay("jobs", [keys["reject"]]) == 1
    count_reaches(admin, "deadLettered", 3)
    assert "later 2: returned" in worker.lines
    assert not [line for line in worker.lines if "lease" in line or "settled" in line]


def test_a_worker_takes_no_more_than_its_concurrency_and_renews(
    admin, proxy, start, tmp_path
):
    admin.update_subscription("jobs", ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.transaction([Message("jobs", "hold")] * 5)
    worker = start(proxy, concurrency=3)
    # Four renewals of each job take longer than a lease.
    until(lambda: sum(":settle" in request for request in proxy.requests) >= 12)
    assert worker.lines == ["hold 1: started"] * 3
    assert admin.get_subscription("jobs")["waiting"] == 2
    (tmp_path / "go").touch()
    assert count_reaches(admin, "completed", 5)["redelivered"] == 0


def test_a_handler_is_cancelled_when_its_lease_is_lost(admin, start):
    admin.update_subscription("jobs", ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.publish("jobs", "hold")
    worker = start()
    worker.printed("hold 1: started")
    admin.purge("jobs", "leased")
    worker.printed("hold 1: cancelled")
    admin.publish("jobs", "next")
    count_reaches(admin, "completed", 1)
    worker.printed("has lost its lease")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_worker_that_stops_abandons_its_jobs_at_once(admin, start, number):
    admin.update_subscription("jobs", backoff_seconds=[3600])
    admin.transaction([Message("jobs", "hold"), Message("jobs", "answer")])
    worker = start(concurrency=3)
    wait_for_half(admin)
    worker.signal(number)
    assert worker.wait() == (0 if number == signal.SIGTERM else -signal.SIGINT)
    assert {"hold 1: cancelled", "answer 1: closed"} <= set(worker.lines)
    assert not [line for line in worker.lines if "never" in line or "destroyed" in line]
    start()
    count_reaches(admin, "completed", 2)
    assert attempts_in(admin, "answers") == [(HALF, "Stale"), (WHOLE, "complete")]


def test_a_handler_that_returns_because_it_is_stopped_completes_nothing(admin, start):
    admin.publish("jobs", "quit")
    worker = start()
    worker.printed("quit 1: started")
    worker.signal(signal.SIGTERM)
    assert worker.wait() == 0
    status = admin.get_subscription("jobs")
    assert (status["leased"], status["completed"]) == (0, 0)


def test_a_number_that_python_refuses_to_parse_stops_no_worker_and_no_listing(
    admin, start
):
    admin.request("POST", "groups/jobs/:send", b"9" * 5000)
    admin.request("POST", "groups/room.1/:send", b"9" * 5000)
    start().printed("inf 1: returned")
    assert data_in(admin, "room.1") == [math.inf]


def test_a_handler_can_exit_the_program(admin, start):
    admin.publish("jobs", "exit")
    assert start().wait() == 3
    status = admin.get_subscription("jobs")
    assert (status["leased"], status["completed"]) == (0, 0)


def test_an_answer_outlasts_a_killed_gateway_and_lost_responses(
    admin, gateway, proxy, start, tmp_path
):
    proxy.lose_every_other_response(":append")
    admin.publish("jobs", "answer")
    worker = start(proxy, concurrency=2)
    wait_for_half(admin)
    gateway.crash()
    (tmp_path / "go").touch()
    worker.printed("waits for the gateway")
    gateway.restart()
    worker.printed("answer 1: stream returned True")
    admin.publish("jobs", "next")
    assert count_reaches(admin, "completed", 2)["redelivered"] == 0
    assert attempts_in(admin, "answers") == [(WHOLE, "complete")]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_a_killed_or_frozen_worker_leaves_one_complete_answer(
    admin, start, tmp_path, number
):
    admin.update_subscription("jobs", ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.publish("jobs", "answer")
    first = start()
    wait_for_half(admin)
    first.signal(number)
    start()
    count_reaches(admin, "completed", 1)
    if number == signal.SIGSTOP:
        first.signal(signal.SIGCONT)
        first.printed("has lost its lease")
        assert "answer 1: closed" in first.lines and "Traceback" not in str(first.lines)
    assert attempts_in(admin, "answers") == [(HALF, "Stale"), (WHOLE, "complete")]
    assert stream_texts(admin.history("answers")["value"]) == {"a": WHOLE}


def test_stop_reaches_a_silent_model_and_the_handler_goes_on(
    admin, proxy, start, tmp_path
):
    admin.update_subscription("jobs", ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.transaction([Message("jobs", "answer"), Message("jobs", "hold")])
    worker = start(proxy, concurrency=2)
    wait_for_half(admin)
    assert admin.cancel_stream("answers", "a") is True
    worker.printed("answer 1: stream returned False")
    assert "answer 1: closed" in worker.lines
    # The other job's renewals show that this one's would have been due.
    sent = len(proxy.requests)
    until(lambda: sum(":settle" in request for request in proxy.requests[sent:]) >= 2)
    (tmp_path / "go").touch()
    worker.printed("answer 1: returned")
    assert count_reaches(admin, "completed", 2)["redelivered"] == 0
    assert sum(":transaction" in request for request in proxy.requests) == 1
    assert attempts_in(admin, "answers") == [(HALF, "Cancelled")]


def test_an_iterators_exception_abandons_the_job_once(admin, proxy, start):
    admin.publish("jobs", "broken")
    worker = start(proxy)
    worker.printed("broken 2: returned")
    assert attempts_in(admin, "answers") == [(HALF, "UserError"), (WHOLE, "complete")]
    assert "ValueError: the model failed" in worker.lines
    assert not [
        request
        for request in proxy.requests
        if ":settle" in request or ":transaction" in request
    ]


def test_closing_a_hub_stops_its_worker(admin, gateway):
    started = threading.Event()

    def handle(job):
        assert job.data == b"\xff"
        started.set()
        job.cancelled.wait()

    admin.publish("jobs", b"\xff")
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        working = threads.submit(hub.work, "jobs", handle)
        assert started.wait(PATIENCE_SECONDS)
    assert working.result() is None
    status = admin.get_subscription("jobs")
    assert (status["leased"], status["completed"]) == (0, 0)


def log_until_cancelled(job):
    yield "half"
    job.cancelled.wait()


def test_an_iterator_that_returns_because_its_worker_stops_completes_nothing(
    admin, proxy
):
    has_ended = threading.Event()

    def handle(job):
        try:
            job.stream("answers", log_until_cancelled(job))
        finally:
            has_ended.set()

    # The end of the stream would reach the gateway before the job is abandoned.
    proxy.blocks = lambda request_line: (
        ":settle" in request_line and not has_ended.is_set()
    )
    admin.publish("jobs", 1)
    with ThreadPoolExecutor() as threads, Hub("chat", proxy.connection_string) as hub:
        threads.submit(hub.work, "jobs", handle)
        until(lambda: attempts_in(admin, "answers") == [("half", None)])
    assert admin.get_subscription("jobs")["completed"] == 0
    assert ("half", "complete") not in attempts_in(admin, "answers")


def test_stop_wakes_a_blocking_iterator_that_waits_for_cancelled(admin, gateway):
    results = []

    def handle(job):
        results.append(job.stream("answers", log_until_cancelled(job), stream_id="a"))

    admin.publish("jobs", 1)
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        threads.submit(hub.work, "jobs", handle)
        until(lambda: attempts_in(admin, "answers") == [("half", None)])
        admin.cancel_stream("answers", "a")
        assert until(lambda: results) == [False]


def test_an_exception_after_the_stream_is_not_logged_as_a_failed_attempt(
    admin, gateway, caplog
):
    def handle(job):
        job.stream("answers", ["log"])
        job.complete(Message("room.out", "result"))

    admin.publish("jobs", 1)
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        threads.submit(hub.work, "jobs", handle)
        until(lambda: "RuntimeError" in caplog.text)
    assert "was already settled" in caplog.text
    assert admin.get_subscription("jobs")["completed"] == 1


def test_a_handler_whose_body_would_not_run_completes_nothing(admin, gateway):
    async def coroutine(job):
        pass

    def generator(job):
        yield "token"

    admin.publish("jobs", 1)
    for handler in (coroutine, generator):
        with pytest.raises(TypeError):
            admin.work("jobs", handler)
    with pytest.raises(TypeError):
        asyncio.run(AsyncHub("chat", gateway.connection_string).work("jobs", generator))
    assert admin.get_subscription("jobs")["completed"] == 0
