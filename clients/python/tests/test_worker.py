"""Workers in processes of their own, which are killed, frozen and stopped."""

import asyncio
import collections
import contextlib
import json
import math
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import rolling_deploy
import worker as script
from oncewire_client import AsyncHub, Hub, Message, stream_texts
from support import PACKAGE, PATIENCE_SECONDS, attempts_in, data_in, until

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
    def start(via=gateway, **options):
        return run(
            sys.executable,
            script.__file__,
            form,
            json.dumps(options),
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
    waiting = list(admin.subscription_messages("jobs", "waiting"))
    keys = {message["data"]: message["key"] for message in waiting}
    epoch = keys["output"].partition(".")[0]
    position = f"{epoch}.{waiting[4]['revision']}.4"
    worker = start(proxy)
    count_reaches(admin, "dead", 2)
    count_reaches(admin, "completed", 3)
    dead = {
        message["data"]: (message["attempts"], message["reason"])
        for message in admin.subscription_messages("jobs", "dead")
    }
    assert dead == {"fail": (3, "é" * 512), "reject": (1, "never")}
    assert data_in(admin, "room.out") == [[keys["output"], "jobs", "output", position]]
    assert admin.replay("jobs", [keys["reject"]]) == 1
    count_reaches(admin, "deadLettered", 3)
    with pytest.raises(TypeError, match="keys must"):
        admin.purge("jobs", "dead", keys=None)
    assert admin.purge("jobs", "dead", keys=[]) == 0
    assert admin.purge("jobs", "dead", keys=[keys["fail"]]) == 1
    assert admin.get_subscription("jobs")["dead"] == 1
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
def test_jobs_that_outlast_the_grace_time_are_abandoned(admin, start, number):
    admin.update_subscription("jobs", backoff_seconds=[3600])
    admin.transaction([Message("jobs", "hold"), Message("jobs", "answer")])
    worker = start(concurrency=3, grace_seconds=0.2)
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
    worker = start(grace_seconds=0)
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
    # The one settlement is the renewal that carries the reason.
    assert sum(":settle" in request for request in proxy.requests) == 1
    assert not [request for request in proxy.requests if ":transaction" in request]


def reason_of_dead_letter(admin):
    count_reaches(admin, "dead", 1)
    [message] = admin.subscription_messages("jobs", "dead")
    return message.get("reason")


def test_a_job_whose_stream_fails_leaves_its_reason_to_operators_alone(admin, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.publish("jobs", "broken")
    start()
    assert reason_of_dead_letter(admin) == "the model failed"
    assert "the model failed" not in str(list(admin.history_after("answers")))


def test_a_job_whose_handler_exits_leaves_a_reason(admin, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.publish("jobs", "exit")
    start()
    assert "SystemExit(3)" in reason_of_dead_letter(admin)


def test_a_job_that_hangs_leaves_a_reason(admin, start):
    admin.update_subscription(
        "jobs", ack_wait_seconds=SHORT_LEASE_SECONDS, deliveries_max=1
    )
    admin.publish("jobs", "linger")
    start(renew_for_seconds=0)
    assert "renew_for_seconds" in reason_of_dead_letter(admin)


def test_closing_a_hub_stops_its_worker(admin, gateway):
    started = threading.Event()

    def handle(job):
        assert job.data == b"\xff"
        started.set()
        job.cancelled.wait()

    admin.publish("jobs", b"\xff")
    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        working = threads.submit(hub.work, "jobs", handle, grace_seconds=0)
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
        threads.submit(hub.work, "jobs", handle, grace_seconds=0)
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


def test_two_subscriptions_answer_one_message_with_different_ids(admin, gateway):
    admin.put_subscription("more", ["jobs"])
    admin.publish("jobs", 1)
    keys = []

    def handle(job):
        job.stream("answers", ["a", "b"])
        keys.append(job.key)

    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        for name in ("jobs", "more"):
            threads.submit(hub.work, name, handle)
        until(lambda: len(keys) == 2)
    entries = admin.history_after("answers")
    assert stream_texts(entries) == {f"jobs.{keys[0]}": "ab", f"more.{keys[0]}": "ab"}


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


def settlements_pass(proxy, count):
    """Waits for this many further renewals."""
    sent = len(proxy.requests)
    until(lambda: sum(":settle" in line for line in proxy.requests[sent:]) >= count)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_worker_that_stops_renews_and_completes_its_job_and_takes_no_other(
    admin, proxy, start, tmp_path, number
):
    admin.update_subscription(
        "jobs", ack_wait_seconds=SHORT_LEASE_SECONDS, deliveries_max=1
    )
    admin.transaction([Message("jobs", "hold"), Message("jobs", "next")])
    worker = start(proxy, grace_seconds=3600)
    worker.printed("hold 1: started")
    worker.signal(number)
    settlements_pass(proxy, 4)
    (tmp_path / "go").touch()
    assert worker.wait() == (0 if number == signal.SIGTERM else -signal.SIGINT)
    status = admin.get_subscription("jobs")
    assert (status["completed"], status["waiting"], status["dead"]) == (1, 1, 0)
    assert "next 1: started" not in worker.lines


def test_a_job_that_arrives_after_the_stop_is_released(admin, proxy, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.publish("jobs", "next")
    is_leased = threading.Event()
    is_stopped = threading.Event()

    def delay(_):
        is_leased.set()
        is_stopped.wait(PATIENCE_SECONDS)

    proxy.loses = delay
    worker = start(proxy)
    assert is_leased.wait(PATIENCE_SECONDS)
    worker.signal(signal.SIGUSR1)
    worker.printed("has had SIGTERM")
    is_stopped.set()
    assert worker.wait() == 0
    assert worker.lines == ["has had SIGTERM"]
    assert admin.get_subscription("jobs")["released"] == 1
    start().printed("next 1: returned")


def test_a_second_signal_ends_the_grace_time(admin, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.publish("jobs", "linger")
    worker = start(grace_seconds=3600)
    worker.printed("linger 1: started")
    worker.signal(signal.SIGUSR1)
    worker.printed("has had SIGTERM")
    # An earlier signal would count as a repeat.
    time.sleep(1)
    worker.signal(signal.SIGTERM)
    worker.printed("linger 1: cleans up")
    # The handler does not stop by itself, so the job is abandoned as the process exits.
    assert worker.wait() == 0
    [job] = until(lambda: list(admin.subscription_messages("jobs", "dead")))
    assert (job["attempts"], job["reason"]) == (1, "The worker has stopped.")


def test_a_handler_that_outlives_its_worker_keeps_its_lease_until_it_stops(
    admin, proxy
):
    may_return = threading.Event()
    started = threading.Event()

    def handle(job):
        started.set()
        may_return.wait(PATIENCE_SECONDS)

    admin.update_subscription(
        "jobs", ack_wait_seconds=SHORT_LEASE_SECONDS, deliveries_max=1
    )
    admin.publish("jobs", 1)
    with ThreadPoolExecutor() as threads, Hub("chat", proxy.connection_string) as hub:
        threads.submit(hub.work, "jobs", handle, grace_seconds=0)
        assert started.wait(PATIENCE_SECONDS)
    settlements_pass(proxy, 2)
    assert admin.get_subscription("jobs")["leased"] == 1
    may_return.set()
    [job] = until(lambda: list(admin.subscription_messages("jobs", "dead")))
    assert job["reason"] == "The worker has stopped."


SEVERAL_WORKERS = {
    "blocking": """
hub = Hub("chat")
threading.Thread(target=hub.work, args=["others", worker.handle], daemon=True).start()
hub.work("jobs", worker.handle)
""",
    "async": """
async def main():
    hub = AsyncHub("chat")
    await asyncio.gather(*(hub.work(name, worker.handle_async) for name in ["jobs", "others"]))
asyncio.run(main())
""",
}


def test_sigterm_waits_for_all_workers_of_a_process(admin, form, proxy, run, tmp_path):
    admin.put_subscription("others", ["others"], ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.transaction([Message("jobs", "next"), Message("others", "hold")])
    imports = f"""
import asyncio, sys, threading
sys.path.append({str(PACKAGE / "tests")!r})
import worker
from oncewire_client import AsyncHub, Hub
"""
    program = run(
        sys.executable,
        "-c",
        imports + SEVERAL_WORKERS[form],
        ONCEWIRE_CONNECT=proxy.connection_string,
    )
    program.printed("hold 1: started")
    program.printed("next 1: returned")
    program.signal(signal.SIGTERM)
    # By then, the idle worker has ended.
    settlements_pass(proxy, 4)
    (tmp_path / "go").touch()
    assert program.wait() == 0
    assert admin.get_subscription("others")["completed"] == 1
    assert len(program.lines) == 4


def test_a_handler_can_close_its_own_hub(admin):
    admin.transaction([Message("jobs", 1), Message("jobs", 2)])
    admin.work("jobs", lambda job: admin.close())
    status = admin.get_subscription("jobs")
    assert (status["completed"], status["waiting"]) == (1, 1)


def test_operators_see_the_workers_name(admin):
    leased = []

    def handle(job):
        leased.extend(admin.subscription_messages("jobs", "leased"))
        admin.close()

    admin.publish("jobs", 1)
    admin.work("jobs", handle, worker="resizer-1")
    assert [message["worker"] for message in leased] == ["resizer-1"]


def test_a_handlers_children_die_of_sigterm(admin, start):
    admin.publish("jobs", "fork")
    start().printed("fork 1: returned")
    count_reaches(admin, "completed", 1)


def test_a_child_that_leaves_the_handler_exits_and_settles_nothing(admin, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.publish("jobs", "bare fork")
    start().printed("bare fork 1: child exited with 7")
    count_reaches(admin, "completed", 1)


def test_a_release_uses_no_attempt_even_from_inside_a_stream(admin, start):
    admin.update_subscription("jobs", deliveries_max=1)
    admin.transaction([Message("jobs", "busy"), Message("jobs", "busy answer")])
    worker = start()
    worker.printed("busy answer 1: stream returned False")
    status = count_reaches(admin, "released", 2)
    assert (status["delayed"], status["dead"], status["completed"]) == (2, 0, 0)
    assert [end for _, end in attempts_in(admin, "answers")] == ["Stale"]
    assert not [line for line in worker.lines if "Attempt" in line]


def test_a_streams_function_can_release_its_job_and_return_nothing(admin, start):
    admin.publish("jobs", "busy at once")
    start().printed("busy at once 1: stream returned False")
    count_reaches(admin, "released", 1)


def test_a_release_after_a_failed_stream_is_explained(admin, start):
    admin.publish("jobs", "busy too late")
    start().printed("release it inside the iterator")


def test_a_delay_may_have_a_fraction(admin, start):
    admin.publish("jobs", "jitter")
    start().printed("jitter 1: returned")
    count_reaches(admin, "released", 1)


def test_a_job_that_hangs_goes_to_another_worker_after_renew_for_seconds(admin, start):
    admin.update_subscription("jobs", ack_wait_seconds=SHORT_LEASE_SECONDS)
    admin.publish("jobs", "linger")
    worker = start(renew_for_seconds=0.5)
    worker.printed("linger 1: cleans up")
    start().printed("linger 2: returned")
    count_reaches(admin, "completed", 1)
    worker.printed("longer than renew_for_seconds")


@pytest.mark.parametrize("form", ["async"])
def test_a_blocked_event_loop_is_named_and_costs_only_the_jobs_that_have_begun(
    admin, start, tmp_path
):
    admin.update_subscription(
        "jobs", ack_wait_seconds=SHORT_LEASE_SECONDS, deliveries_max=1
    )
    admin.transaction([Message("jobs", "block"), Message("jobs", "next")])
    worker = start(concurrency=2)
    worker.printed("The event loop has been blocked")
    worker.printed(", in block")
    assert count_reaches(admin, "dead", 1)["released"] >= 1
    (tmp_path / "go").touch()
    worker.printed("because the event loop was blocked")
    assert count_reaches(admin, "completed", 1)["dead"] == 1
    worker.printed("next 1: started")
    assert worker.lines.count("next 1: started") == 1


def test_a_lease_that_gevents_blocked_loop_has_lost_says_so(
    admin, gateway, run, tmp_path
):
    admin.update_subscription("jobs", ack_wait_seconds=1, deliveries_max=1)
    admin.publish("jobs", 1)
    program = """
from os.path import exists
from time import sleep as block
from gevent import monkey
monkey.patch_all()
from oncewire_client import Hub

def handle(job):
    block(2)
    while not exists("go"):
        block(0.02)

Hub("chat").work("jobs", handle)
"""
    worker = run(
        sys.executable, "-c", program, ONCEWIRE_CONNECT=gateway.connection_string
    )
    count_reaches(admin, "dead", 1)
    (tmp_path / "go").touch()
    worker.printed("event loop was blocked")


def test_handlers_run_in_reused_threads_inside_the_hook(admin):
    events = collections.defaultdict(list)
    threads = set()

    @contextlib.contextmanager
    def hook(job):
        events[job.data].append("enter")
        yield
        events[job.data].append("exit")
        if job.data == 0:
            raise ValueError("the commit failed")

    def handle(job):
        events[job.data].append("handle")
        threads.add(threading.current_thread())

    admin.update_subscription("jobs", deliveries_max=1)
    admin.transaction(Message("jobs", number) for number in range(20))
    with ThreadPoolExecutor() as pool, admin:
        pool.submit(admin.work, "jobs", handle, concurrency=2, around=hook)
        count_reaches(admin, "completed", 19)
        count_reaches(admin, "dead", 1)
    assert list(events.values()) == [["enter", "handle", "exit"]] * 20
    assert len(threads) <= 2


def test_an_async_hook_wraps_each_job_and_a_cancelled_worker_finishes_it(
    admin, gateway
):
    events = []

    @contextlib.asynccontextmanager
    async def hook(job):
        events.append("enter")
        yield
        events.append("exit")

    async def main():
        async def handle(job):
            working.cancel()
            await hub.publish("room.1", "goes on")
            events.append("handle")

        async with AsyncHub("chat", gateway.connection_string) as hub:
            working = asyncio.create_task(hub.work("jobs", handle, around=hook))
            await asyncio.wait([working])
            assert working.cancelled()

    admin.publish("jobs", 1)
    asyncio.run(main())
    assert events == ["enter", "handle", "exit"]
    assert admin.get_subscription("jobs")["completed"] == 1


def test_a_rolling_deploy_starts_no_job_twice(gateway, tmp_path):
    rolling_deploy.run(
        gateway, tmp_path, jobs=120, deploys=1, job_seconds_max=1, lease_seconds=3600
    )


def test_a_concurrent_worker_keeps_each_groups_order(gateway, admin):
    runs = {"steps.a": [], "steps.b": [], "steps.c": []}
    admin.put_subscription(
        "steps", ["steps.*"], ordered=True, ack_wait_seconds=3600, backoff_seconds=[0]
    )
    for group in runs:
        admin.transaction(Message(group, number) for number in [1, 2, 3, 4])

    def handle(job):
        is_repeat = job.data in runs[job.group]
        runs[job.group].append(job.data)
        # No job ends before all groups have one that runs.
        until(lambda: all(runs.values()))
        if job.data == 1 and not is_repeat:
            raise ValueError("the first attempt fails")
        if job.data == 3 and not is_repeat:
            job.release(delay_seconds=0)

    with ThreadPoolExecutor() as threads, Hub("chat", gateway.connection_string) as hub:
        threads.submit(hub.work, "steps", handle, concurrency=8)
        until(lambda: admin.get_subscription("steps")["completed"] == 12)
    assert list(runs.values()) == [[1, 1, 2, 3, 3, 4]] * 3
