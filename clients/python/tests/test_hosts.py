"""`Hub` as a guest in real web servers and task runners. The applications are in `hosts`."""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from support import PACKAGE, PATIENCE_SECONDS, data_in, until

HOSTS = PACKAGE / "tests/hosts"
NAMES = [f"n{number}" for number in range(6)]
RESULTS = [[[True, False], {"a": f"{name}!"}, name] for name in NAMES]

GUNICORN = "gunicorn guest:wsgi --bind unix:http --timeout 0 --no-control-socket"
UWSGI = "pyuwsgi --module guest:wsgi --http-socket http --socket-timeout 60 --master --need-app"
# Two processes matter only where they are forked from one that has used the hub.
SERVERS = {
    "gunicorn sync": GUNICORN,
    "gunicorn sync preload": f"{GUNICORN} --preload --workers 2",
    "gunicorn gthread": f"{GUNICORN} --threads 4",
    "gunicorn gthread preload": f"{GUNICORN} --threads 4 --preload --workers 2",
    "gunicorn gevent": f"{GUNICORN} -k gevent",
    "gunicorn gevent preload": f"{GUNICORN} -k gevent --preload --workers 2",
    "uwsgi processes": f"{UWSGI} --processes 2",
    "uwsgi threads": f"{UWSGI} --threads 4",
    "uwsgi lazy": f"{UWSGI} --lazy-apps",
    "uwsgi gevent": f"{UWSGI} --gevent 10 --gevent-monkey-patch",
    "uvicorn": "uvicorn guest:asgi --uds http --lifespan off",
}


@pytest.fixture
def host(gateway, run, tmp_path):
    def host(command):
        for file in HOSTS.glob("*.py"):
            (tmp_path / file.name).symlink_to(file)
        program, *arguments = command.split()
        return run(
            sys.executable,
            Path(sys.executable).with_name(program),
            *arguments,
            NAMES=" ".join(NAMES),
            ONCEWIRE_CONNECT=gateway.connection_string,
        )

    return host


def get(socket, path):
    transport = httpx.HTTPTransport(uds=str(socket), retries=10, verify=False)
    with httpx.Client(transport=transport, timeout=PATIENCE_SECONDS) as client:
        return client.get(f"http://guest/{path}").raise_for_status().json()


@pytest.mark.parametrize("server", SERVERS)
def test_a_web_server(admin, host, tmp_path, server):
    admin.put_subscription("jobs", ["jobs"])
    admin.publish("jobs", "a job")
    host(SERVERS[server])
    socket = tmp_path / "http"
    until(socket.exists)
    paths = [f"plain/{name}" for name in NAMES]
    if server == "uvicorn":
        paths[::2] = [f"async/{name}" for name in NAMES[::2]]
    with ThreadPoolExecutor(len(paths)) as threads:
        assert list(threads.map(lambda path: get(socket, path), paths)) == RESULTS
    outcome, row = get(socket, "client")
    assert ("Use Hub" if "gevent" in server else "started") in outcome
    assert row == "still works"
    get(socket, "work")
    until(lambda: admin.get_subscription("jobs")["completed"] == 1)
    assert data_in(admin, "room.done") == ["a job"]


@pytest.mark.parametrize("pool", ["prefork", "threads", "gevent", "solo"])
def test_celery(admin, host, pool):
    host(f"celery -A tasks worker -P {pool} -c 2 --without-mingle --without-gossip")
    until(lambda: len(data_in(admin, "room.results")) == len(NAMES))
    results = data_in(admin, "room.results")
    assert sorted(results, key=lambda result: result[-1]) == RESULTS


def test_gevents_patches_may_come_after_the_first_call(gateway, admin, run):
    program = """
import threading
from oncewire_client import Hub
hub = Hub("chat")
hub.publish("room.1", "before")
assert threading.active_count() == 1

import gevent.monkey
gevent.monkey.patch_all()
other = gevent.spawn(lambda: None)
hub.publish("room.1", "greenlet")
assert other.dead, "the call has blocked the other greenlets"
gevent.get_hub().threadpool.apply(hub.publish, ["room.1", "native thread"])
"""
    script = run(
        sys.executable, "-c", program, ONCEWIRE_CONNECT=gateway.connection_string
    )
    assert script.wait() == 0
    assert data_in(admin, "room.1") == ["before", "greenlet", "native thread"]
